"""Tells the jobs of a `ThreadPoolExecutor` apart, although they may share their thread and its context."""

from __future__ import annotations

import contextvars
from typing import Final, NamedTuple

from holdfast.runtime.contexts import find_pool_job

_probe: Final[contextvars.ContextVar[None]] = contextvars.ContextVar("holdfast context probe")
"""A variable that is set only for its token, which the same context accepts, and none of its copies."""


class ContextMark:
    """Recognizes the very context in which it was created. It keeps that context alive."""

    __slots__ = ("_token",)

    def __init__(self) -> None:
        self._token = _probe.set(None)

    def is_current(self) -> bool:
        """Return whether the code runs in the marked context itself, rather than in a copy or in another one."""
        try:
            _probe.reset(self._token)
        except ValueError, RuntimeError:
            return False
        self._token = _probe.set(None)  # a token works only once
        return True


class PoolJob(NamedTuple):
    """The job of a `ThreadPoolExecutor` that has made a call, and the context in which it has run."""

    identity: object
    context: ContextMark

    def has_left_its_context(self) -> bool:
        """Return whether the current code is a later job that shares this job's context only because it shares its thread.

        `run_in_executor` and `submit` run all jobs in the thread's own context. `sync_to_async` runs each in a copy of its task's
        context, and carries the records back, so a job that finds a record there does continue that call.
        """
        return self.context.is_current() and find_pool_job() is not self.identity
