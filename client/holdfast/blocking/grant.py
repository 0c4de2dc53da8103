"""The grant of an exclusive lock in the blocking API."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

from holdfast.async_grant import checkpoint, complete
from holdfast.grant import Grant

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Sequence

    from holdfast.sessions.session import Session


class Runner(Protocol):
    """Runs a coroutine on the client's event loop, and waits for it."""

    def run(self, work: Coroutine[Any, Any, None]) -> None: ...


class BlockingGrant(Grant):
    """An exclusive hold in the blocking API. Its calls block."""

    __slots__ = ("_runner",)

    def __init__(self, *, work: Session, runner: Runner, **fields: Any) -> None:
        super().__init__(**fields)
        self._session = work
        self._runner = runner

    @property
    def fence(self) -> int:
        """See `AsyncGrant.fence`."""
        return self.token

    def checkpoint(self, value: str) -> None:
        """See `AsyncGrant.checkpoint`."""
        self._raise_if_lost()  # first: a forked child has no event loop that could raise it
        self._runner.run(checkpoint(self, value))

    def complete(
        self, result: str, *, retain: float, key: str | Sequence[str] | None = None
    ) -> None:
        """See `AsyncGrant.complete`."""
        self._raise_if_lost()
        self._runner.run(complete(self, result, retain, key))


def grants_of(runner: Runner) -> Callable[[], Grant]:
    """Makes the exclusive grants of the blocking client that `runner` belongs to, before `Grant._begin`."""

    def new_grant() -> Grant:
        grant = BlockingGrant.__new__(BlockingGrant)
        grant._runner = runner
        return grant

    return new_grant
