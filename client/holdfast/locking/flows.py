"""The steps of a decorated call, and the driver that runs them in the asynchronous client.

A flow is a generator without I/O, such as that of `once` or `locked`. It yields steps, gets the result or the exception of each,
and returns the result of the call. `run_flow` and its twin in `blocking/flows.py` make the steps happen, and leave the lock
however the flow ends. To extend a call, change its flow; only a new kind of I/O needs a new step in both drivers.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Generator
from typing import TYPE_CHECKING, Any, TypeAlias

import msgspec

from holdfast.grant import Grant, hold_of, running_grant
from holdfast.lock import Lock
from holdfast.options import LockOptions
from holdfast.wire import AttemptMark

if TYPE_CHECKING:
    from holdfast.lock import CoreProvider
    from holdfast.sessions.hold import ClientHold


class Acquire(msgspec.Struct):
    """The step that takes the flow's lock. Its result is the `ClientHold`."""

    keys: tuple[str, ...]
    options: LockOptions


class Call(msgspec.Struct):
    """The step that calls the user's code under the lock. It raises `LockLost` instead if the lock is already lost."""

    function: Callable[..., Any]
    args: tuple[Any, ...]
    kwargs: dict[str, Any]


class Complete(msgspec.Struct):
    """The step that stores a result and ends the hold."""

    result: str
    retain_ms: int


class Mark(msgspec.Struct):
    """The step that reports the progress of an attempt, and waits for the store to acknowledge it."""

    mark: AttemptMark
    check_after_ms: int | None = None
    note: str | None = None


class Release(msgspec.Struct):
    """The step that ends a hold which a transaction has kept. Its result is whether the store acknowledged the end."""

    hold: ClientHold


Step: TypeAlias = Acquire | Call | Complete | Mark | Release
Flow: TypeAlias = Generator[Step, Any, Any]


class Finished(msgspec.Struct):
    """The end of a flow, with its result."""

    result: Any


def resume(flow: Flow, result: object) -> Step | Finished:
    """Send the result of the last step (None at the start) into a flow, and return the next step or `Finished`."""
    try:
        return flow.send(result)
    except StopIteration as end:
        return Finished(end.value)


def resume_after_error(flow: Flow, error: Exception) -> Step | Finished:
    """Throw the error of a step into its flow. If the flow handles the error, return the next step or `Finished`."""
    try:
        return flow.throw(error)
    except StopIteration as end:
        return Finished(end.value)
    except RuntimeError as wrapper:
        # A generator replaces a `StopIteration` that passes through it (PEP 479), and the user's code may raise one.
        if not (isinstance(error, StopIteration) and wrapper.__cause__ is error):
            raise
    raise error


async def run_flow(flow: Flow, client: CoreProvider) -> Any:
    """Run a flow on the event loop, and return its result."""
    step = resume(flow, None)
    while isinstance(step, Acquire | Release):
        if isinstance(step, Release):
            core = client._current_core()  # noqa: SLF001 - the client's interface for its locks
            step = resume(flow, await core.sessions.release_kept_hold(step.hold))
            continue
        lock: Lock[Grant] = Lock(client, step.keys, step.options)
        grant = None
        try:
            async with lock as grant:
                step = await _run_under_lock(flow, grant, lock)
        except Exception as error:
            if grant is not None:
                raise
            step = resume_after_error(flow, error)
    if not isinstance(step, Finished):
        raise TypeError(f"a flow yielded {type(step).__name__} without a lock")
    return step.result


async def _run_under_lock(flow: Flow, grant: Grant, user: object) -> Acquire | Release | Finished:
    hold = hold_of(grant)
    step = resume(flow, hold)
    while not isinstance(step, Acquire | Release | Finished):
        result = None
        try:
            if isinstance(step, Complete):
                await hold.session.complete(hold, step.result, step.retain_ms)
            elif isinstance(step, Mark):
                await hold.session.mark(hold, step.mark, step.check_after_ms, step.note)
            else:
                outer = running_grant.set(grant)
                try:
                    hold.begin_work(user)
                    result = step.function(*step.args, **step.kwargs)
                    if inspect.isawaitable(result):
                        result = await result
                finally:
                    running_grant.reset(outer)
        except Exception as error:  # noqa: BLE001 - the flow handles or raises it
            step = resume_after_error(flow, error)
        else:
            step = resume(flow, result)
    return step
