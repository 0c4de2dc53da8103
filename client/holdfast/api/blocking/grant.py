"""The grant of an exclusive lock in the blocking API."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

from holdfast.locks.async_grant import (
    AsyncGrant,
    note_completion,
    prepare_completion,
    require_string,
)
from holdfast.locks.grant import Grant
from holdfast.runtime.docstrings import share_docstring
from holdfast.runtime.durations import Duration

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Sequence

    from holdfast.api.blocking.driver import BlockingDriver
    from holdfast.api.blocking.write_guard import WriteGuard
    from holdfast.locks.sessions.session import Session


class CoroutineRunner(Protocol):
    """An interface for running coroutines on the client's event loop from another thread."""

    driver: BlockingDriver
    guard: WriteGuard

    def run_coroutine(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine on the client's event loop and wait for it to finish."""


class BlockingGrant(Grant):
    """An acquired exclusive lock in the blocking API."""

    __slots__ = ("_runner",)

    def __init__(self, *, work: Session, runner: CoroutineRunner, **fields: Any) -> None:
        super().__init__(**fields)
        self._hold.session = work
        self._runner = runner

    @property
    @share_docstring(AsyncGrant.fence)
    def fence(self) -> int:
        """The fencing token to pass to the resource, which rejects any token below the highest that it has seen."""
        return self.token

    @share_docstring(AsyncGrant.checkpoint)
    def checkpoint(self, value: str) -> None:
        """Store the progress of the work, so that the next holder can resume it."""
        require_string("a checkpoint", value)
        self._hold.raise_if_lost()  # first: a forked child has no event loop that could raise it
        self._runner.guard.check_write("grant.checkpoint")
        self._runner.run_coroutine(self._hold.session.checkpoint(self._hold, value))

    @share_docstring(AsyncGrant.complete)
    def complete(
        self, result: str, *, retain: Duration, key: str | Sequence[str] | None = None
    ) -> None:
        """Store `result` durably and release the lock. Until the result expires, acquiring the key raises `AlreadyDone`."""
        note_completion(self)
        self._hold.raise_if_lost()
        self._runner.guard.check_write("grant.complete")
        retain_ms, keys = prepare_completion(self, result, retain, key)
        self._runner.driver.complete(self._hold, result, retain_ms, keys)


def make_grant_factory(runner: CoroutineRunner) -> Callable[[], Grant]:
    """Return a factory of uninitialized `BlockingGrant` objects that make their calls through `runner`."""

    def new_grant() -> Grant:
        grant = BlockingGrant.__new__(BlockingGrant)
        grant._runner = runner  # noqa: SLF001 - the constructor
        return grant

    return new_grant
