"""The read and operator calls of the blocking client, which run their asynchronous forms on the event loop thread."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING

from holdfast.api.blocking.iterating import BlockingIterator, check_timeout
from holdfast.locks.acquiring.cluster_calls import ClusterCalls
from holdfast.runtime.docstrings import share_docstring
from holdfast.runtime.durations import Duration

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from datetime import datetime

    from holdfast.api.blocking.loop_thread import LoopThread
    from holdfast.api.blocking.watch import BlockingWatch
    from holdfast.errors import HoldfastError
    from holdfast.results.closed import ClosedBy, ClosedPage, Closure, Forced
    from holdfast.results.explanation import Explanation
    from holdfast.results.locks import ClusterInfo, LockInfo, LockPage
    from holdfast.results.records import HistoryPage, Record
    from holdfast.results.reports import NodeReport
    from holdfast.results.transfer import ImportResult, RecordPage, VerificationPeriod
    from holdfast.table.portable import MoveState, PortableRecord


class BlockingClusterCalls(ABC):
    """The base class that gives `Client` its status, history and operator calls."""

    @abstractmethod
    def _ensure_loop_thread(self) -> LoopThread:
        """Return this process's event loop thread, starting it on first use."""

    @share_docstring(ClusterCalls.status)
    def status(self) -> ClusterInfo:
        """Fetch the cluster status from the first node that responds."""
        thread = self._ensure_loop_thread()
        return thread.run_coroutine(thread.client.status())

    @share_docstring(ClusterCalls.statuses)
    def statuses(self) -> dict[str, ClusterInfo | HoldfastError]:
        """Fetch the cluster status from every configured endpoint."""
        thread = self._ensure_loop_thread()
        return thread.run_coroutine(thread.client.statuses())

    @share_docstring(ClusterCalls.reports)
    def reports(self) -> dict[str, NodeReport | HoldfastError]:
        """Fetch the diagnostic report of the node at every configured endpoint."""
        thread = self._ensure_loop_thread()
        return thread.run_coroutine(thread.client.reports())

    @share_docstring(ClusterCalls.read_lock)
    def read_lock(self, key: str, *, holders_after: int | None = None) -> LockInfo:
        """Read the state of one lock linearizably."""
        thread = self._ensure_loop_thread()
        return thread.run_coroutine(thread.client.read_lock(key, holders_after=holders_after))

    @share_docstring(ClusterCalls.is_locked)
    def is_locked(self, key: str) -> bool:
        """Return whether anybody holds a key, for display and diagnosis."""
        thread = self._ensure_loop_thread()
        return thread.run_coroutine(thread.client.is_locked(key))

    @share_docstring(ClusterCalls.list_locks)
    def list_locks(
        self, prefix: str = "", *, limit: int = 100, after: str | None = None
    ) -> LockPage:
        """List the locks that have a holder or a waiter, sorted by key."""
        thread = self._ensure_loop_thread()
        return thread.run_coroutine(thread.client.list_locks(prefix, limit=limit, after=after))

    @share_docstring(ClusterCalls.watch)
    def watch(  # noqa: D417 - the other arguments are shared
        self,
        prefix: str = "",
        *,
        after: int | None = None,
        restart: bool = False,
        timeout: Duration | None = None,
    ) -> BlockingWatch:
        """Watch the events of all keys under a prefix, failing over between nodes without gaps.

        Args:
            timeout: Seconds without an event after which iteration stops (it can be resumed), or None for no limit.

        Raises:
            ValueError: `timeout` is negative.
        """
        from holdfast.api.blocking.watch import BlockingWatch

        timeout = check_timeout(timeout)
        thread = self._ensure_loop_thread()
        return BlockingWatch(
            thread, thread.client.watch(prefix, after=after, restart=restart), timeout, client=self
        )

    @share_docstring(ClusterCalls.history_page)
    def history_page(
        self,
        key: str,
        *,
        since: datetime | float | None = None,
        until: datetime | float | None = None,
        after: int = 0,
        limit: int = 100,
        before: int | None = None,
    ) -> HistoryPage:
        """Read one page of a key's retained events, oldest first."""
        thread = self._ensure_loop_thread()
        page = thread.client.history_page(
            key, since=since, until=until, after=after, limit=limit, before=before
        )
        return thread.run_coroutine(page)

    @share_docstring(ClusterCalls.history)
    def history(
        self,
        key: str,
        *,
        since: datetime | float | None = None,
        until: datetime | float | None = None,
    ) -> Iterator[Record]:
        """Iterate over all retained events of a key, oldest first."""
        thread = self._ensure_loop_thread()
        return BlockingIterator(self, thread, thread.client.history(key, since=since, until=until))

    @share_docstring(ClusterCalls.export_history)
    def export_history(self, *, after: int = 0) -> Iterator[bytes]:
        """Export the retained event log as JSON Lines, which `holdfast.verifying` can check."""
        thread = self._ensure_loop_thread()
        return BlockingIterator(self, thread, thread.client.export_history(after=after))

    @share_docstring(ClusterCalls.explain)
    def explain(self, key: str) -> Explanation:
        """Explain why `key` cannot be acquired, for example who holds it and who is waiting."""
        thread = self._ensure_loop_thread()
        return thread.run_coroutine(thread.client.explain(key))

    @share_docstring(ClusterCalls.closures)
    def closures(
        self,
        prefix: str = "",
        *,
        by: ClosedBy | None = None,
        limit: int = 100,
        after: str | None = None,
    ) -> ClosedPage:
        """List one page of the keys that are done, declined, pending, in doubt or delayed, sorted by key."""
        thread = self._ensure_loop_thread()
        return thread.run_coroutine(thread.client.closures(prefix, by=by, limit=limit, after=after))

    @share_docstring(ClusterCalls.all_closures)
    def all_closures(self, prefix: str = "", *, by: ClosedBy | None = None) -> Iterator[Closure]:
        """Iterate in key order over all done, declined, pending, in-doubt and delayed keys, fetching pages as needed."""
        thread = self._ensure_loop_thread()
        return BlockingIterator(self, thread, thread.client.all_closures(prefix, by=by))

    @share_docstring(ClusterCalls.force_release)
    def force_release(
        self, key: str, *, reason: str, operator: str, token: int | None = None
    ) -> Forced:
        """Release the lock on `key` without its holder's cooperation."""
        thread = self._ensure_loop_thread()
        thread.guard.check_write("force_release")
        work = thread.client.force_release(key, reason=reason, operator=operator, token=token)
        return thread.run_coroutine(work)

    @share_docstring(ClusterCalls.resolve)
    def resolve(
        self,
        key: str,
        *,
        token: int,
        reason: str,
        operator: str,
        result: str | None = None,
        retain: Duration | None = None,
        new_idempotency_key: bool = False,
        recorded: str | None = None,
    ) -> bool:
        """Reopen a key that is in doubt, delayed or done, or mark it as done with `result`."""
        thread = self._ensure_loop_thread()
        thread.guard.check_write("resolve")
        work = thread.client.resolve(
            key,
            token=token,
            reason=reason,
            operator=operator,
            result=result,
            retain=retain,
            new_idempotency_key=new_idempotency_key,
            recorded=recorded,
        )
        return thread.run_coroutine(work)

    @share_docstring(ClusterCalls.verification_periods)
    def verification_periods(self) -> list[VerificationPeriod]:
        """List the verification periods: times after possible record loss, when `verify=True` makes `once` call `recover` first."""
        thread = self._ensure_loop_thread()
        return thread.run_coroutine(thread.client.verification_periods())

    @share_docstring(ClusterCalls.start_verification)
    def start_verification(
        self, prefix: str = "", *, reason: str, operator: str, duration: Duration | None = None
    ) -> None:
        """Declare that records under `prefix` may be lost, so that `once` handlers with `verify=True` call `recover` first."""
        thread = self._ensure_loop_thread()
        thread.guard.check_write("start_verification")
        thread.run_coroutine(
            thread.client.start_verification(
                prefix, reason=reason, operator=operator, duration=duration
            )
        )

    @share_docstring(ClusterCalls.end_verification)
    def end_verification(
        self, prefix: str = "", *, reason: str, operator: str, after: Duration = 0
    ) -> None:
        """End or shorten the period in which `once` handlers with `verify=True` call `recover` first for keys under `prefix`."""
        thread = self._ensure_loop_thread()
        thread.guard.check_write("end_verification")
        thread.run_coroutine(
            thread.client.end_verification(prefix, reason=reason, operator=operator, after=after)
        )

    @share_docstring(ClusterCalls.read_records)
    def read_records(
        self, prefix: str = "", *, limit: int = 1000, after: str | None = None
    ) -> RecordPage:
        """Export one page of results and in-doubt keys for `import_records`. A running attempt is exported as in doubt."""
        thread = self._ensure_loop_thread()
        return thread.run_coroutine(thread.client.read_records(prefix, limit=limit, after=after))

    @share_docstring(ClusterCalls.import_records)
    def import_records(
        self,
        records: Iterable[PortableRecord],
        *,
        floor: int,
        operator: str,
        prefix: str = "",
        move: str | None = None,
    ) -> ImportResult:
        """Import `once` records from another store, and start a verification period. A conflict never overwrites a record."""
        thread = self._ensure_loop_thread()
        thread.guard.check_write("import_records")
        return thread.run_coroutine(
            thread.client.import_records(
                list(records), floor=floor, operator=operator, prefix=prefix, move=move
            )
        )

    @share_docstring(ClusterCalls.read_move)
    def read_move(self) -> MoveState | None:
        """Read the part of this store in its latest move, which says whether it is sealed."""
        thread = self._ensure_loop_thread()
        return thread.run_coroutine(thread.client.read_move())

    @share_docstring(ClusterCalls.change_move)
    def change_move(self, expected: MoveState | None, new: MoveState) -> MoveState | None:
        """Set the state of the store's move to `new`, if it is still `expected`. Each step of `holdfast move` is such a change."""
        thread = self._ensure_loop_thread()
        thread.guard.check_write("change_move")
        return thread.run_coroutine(thread.client.change_move(expected, new))
