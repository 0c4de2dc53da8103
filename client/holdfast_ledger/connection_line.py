"""The line in which the transactions of a ledger with `?max_connections=` wait for a connection.

SQLAlchemy's pool is not fair. A thread that books in a loop takes its connection again before a waiting thread has woken up, so
the others would starve until their timeout.
"""

from __future__ import annotations

import contextlib
import threading
from typing import TYPE_CHECKING, Final

from sqlalchemy.exc import TimeoutError as PoolTimeoutError

from holdfast.runtime.forks import ProcessLocal

if TYPE_CHECKING:
    from collections.abc import Iterator

WAIT_SECONDS: Final = 30.0
"""The longest wait for a turn, which is also the default of SQLAlchemy's pool."""


class ConnectionLine:
    """A line of threads in the order of their arrival, of which the first `limit` may use a connection. None means all."""

    def __init__(self, limit: int | None) -> None:
        self._limit = limit
        # No mutex is needed: each access is atomic, and a thread only ever moves forward.
        self._line = ProcessLocal(list[threading.Event])

    @contextlib.contextmanager
    def take_turn(self) -> Iterator[None]:
        """Wait for a turn, and keep it during the block. Raise SQLAlchemy's `TimeoutError` if none comes in time."""
        if self._limit is None:
            yield
            return
        line = self._line.get()
        turn = threading.Event()
        try:
            line.append(turn)
            self._wake_front(line)
            if not turn.wait(WAIT_SECONDS):
                raise PoolTimeoutError(
                    f"no connection of the ledger became free within {WAIT_SECONDS:g} s; retry, or allow more than "
                    f"max_connections={self._limit}"
                )
            yield
        finally:
            line.remove(turn)
            self._wake_front(line)

    def _wake_front(self, line: list[threading.Event]) -> None:
        for turn in line[: self._limit]:
            turn.set()
