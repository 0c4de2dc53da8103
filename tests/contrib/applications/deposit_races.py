"""Runs two deposits in the order that loses an update, unless the program follows the rule of docs/guide/locks-and-databases.md.

1. The race holds the key until both deposits wait for it. So both have loaded whatever they load before the lock.
2. The first commit is slow. It lasts until the other deposit writes too, or is seen to wait behind a holder.

Only two deposits exist, so a holder and a waiter in step 2 prove that the committing deposit still has the lock.
"""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import Connection, Engine, event

from kit.waiting import WITHIN_SECONDS, block_until

if TYPE_CHECKING:
    from collections.abc import Callable

    import holdfast

AMOUNTS: Final = (1, 10)
"""A balance of only one of these amounts shows a lost update."""
TOTAL: Final = sum(AMOUNTS)


class DepositRace:
    """One race for `key`, which `observer` watches."""

    def __init__(self, observer: holdfast.Client, key: str) -> None:
        self._observer, self._key = observer, key
        self._writes: list[None] = []
        self._was_commit_slow = False

    def run(
        self, deposit: Callable[[int], Any], while_both_wait: Callable[[], object] = lambda: None
    ) -> list[Any]:
        """Call `deposit` with each of `AMOUNTS` on a thread, and return the results."""
        with ThreadPoolExecutor(len(AMOUNTS)) as pool:
            with self._observer.lock(self._key):
                calls = [pool.submit(deposit, amount) for amount in AMOUNTS]
                block_until(lambda: self._count_waiters() == 2 or any(c.done() for c in calls))
                early = [call.result() for call in calls if call.done()]
                assert early == [], "a deposit has not waited for the lock"
                while_both_wait()
            results = [call.result(WITHIN_SECONDS) for call in calls]
        assert self._was_commit_slow
        return results

    def note_write(self) -> None:
        """Note that a deposit is about to send its UPDATE."""
        self._writes.append(None)

    def delay_commit(self) -> None:
        """Delay the first commit that follows a write."""
        if self._writes and not self._was_commit_slow:
            self._was_commit_slow = True
            block_until(lambda: len(self._writes) == 2 or self._count_waiters() == 1)

    def watch(self, engine: Engine) -> None:
        """Call `note_write` and `delay_commit` for the statements of a SQLAlchemy engine."""

        @event.listens_for(engine, "before_cursor_execute")
        def note_update(_connection: Connection, _cursor: Any, statement: str, *_: Any) -> None:
            if statement.startswith("UPDATE"):
                self.note_write()

        @event.listens_for(engine, "commit")
        def commit_slowly(connection: Connection) -> None:
            if engine.dialect.is_async:  # the other deposit needs the event loop
                driver = connection.connection.dbapi_connection
                driver.run_async(lambda _: asyncio.to_thread(self.delay_commit))
            else:
                self.delay_commit()

    def _count_waiters(self) -> int:
        """Return the number of requests that wait behind a holder."""
        lock = self._observer.read_lock(self._key)
        return lock.queue_length if lock.holders else 0
