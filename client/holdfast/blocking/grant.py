"""The grant of an exclusive lock in the blocking API."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

from holdfast.async_grant import prepare_completion, require_string
from holdfast.grant import Grant

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Sequence

    from holdfast.sessions.hold import Hold
    from holdfast.sessions.session import Session


class Completer(Protocol):
    """The part of the blocking driver that a grant uses."""

    def complete(self, hold: Hold, result: str, retain_ms: int, keys: list[str] | None) -> None:
        """Store a checked result and end the hold."""


class CoroutineRunner(Protocol):
    """An interface for running coroutines on the client's event loop from another thread."""

    @property
    def driver(self) -> Completer:
        """The driver that makes calls on the calling thread."""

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
    def fence(self) -> int:
        """The fencing token. Pass it to the resource, which rejects tokens below the highest it has seen."""
        return self.token

    def checkpoint(self, value: str) -> None:
        """Store the progress of the work durably, for the next holder to read if this hold ends uncleanly or fails.

        Args:
            value: Up to 4,096 bytes of text, which replace the previous checkpoint.

        Raises:
            LockLost: The hold has ended.
            LimitReached: There is no room for the checkpoint.
            UnknownOutcome: The checkpoint may have been stored. Call again.
            Unreachable: No node accepted the request.
            Unsuitable: The store is SQL or Redis.
        """
        require_string("a checkpoint", value)
        self._hold.raise_if_lost()  # first: a forked child has no event loop that could raise it
        self._runner.run_coroutine(self._hold.session.checkpoint(self._hold, value))

    def complete(
        self, result: str, *, retain: float, key: str | Sequence[str] | None = None
    ) -> None:
        """Store a result durably and end the hold. Until the result expires, acquiring the key raises `AlreadyDone`.

        Args:
            result: Up to 4,096 bytes of text.
            retain: Seconds to keep the result, from 1 second to 30 days.
            key: The held key or keys whose work is done; the others are released. The default is all keys.

        Raises:
            LockLost: The hold had already ended.
            LimitReached: There is no room for the result. The lock is still held.
            UnknownOutcome: The result may have been stored. Call again with the same result.
            Unreachable: No node accepted the request.
            Unsuitable: The store is Redis.
        """
        self._hold.raise_if_lost()
        retain_ms, keys = prepare_completion(self, result, retain, key)
        self._runner.driver.complete(self._hold, result, retain_ms, keys)


def make_grant_factory(runner: CoroutineRunner) -> Callable[[], Grant]:
    """Return a factory of uninitialized `BlockingGrant` objects that make their calls through `runner`."""

    def new_grant() -> Grant:
        grant = BlockingGrant.__new__(BlockingGrant)
        grant._runner = runner  # noqa: SLF001 - the constructor
        return grant

    return new_grant
