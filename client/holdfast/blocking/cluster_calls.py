"""The read and operator calls of the blocking client, which run their asynchronous forms on the event loop thread."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING

from holdfast.blocking.iterating import check_timeout, iterate_blocking
from holdfast.blocking.watch import BlockingWatch

if TYPE_CHECKING:
    from collections.abc import Iterator
    from datetime import datetime

    from holdfast.blocking.loop_thread import LoopThread
    from holdfast.errors import HoldfastError
    from holdfast.results.closed import ClosedBy, ClosedPage, Forced
    from holdfast.results.explanation import Explanation
    from holdfast.results.locks import ClusterInfo, LockInfo, LockPage
    from holdfast.results.records import HistoryPage, Record
    from holdfast.results.reports import NodeReport


class BlockingClusterCalls(ABC):
    """The base class that gives `Client` its status, history and operator calls."""

    @abstractmethod
    def _ensure_loop_thread(self) -> LoopThread:
        """Return this process's event loop thread, starting it on first use."""

    def status(self) -> ClusterInfo:
        """Return the cluster status from the first node that responds."""
        thread = self._ensure_loop_thread()
        return thread.run_coroutine(thread.client.status())

    def statuses(self) -> dict[str, ClusterInfo | HoldfastError]:
        """Return the cluster status, or the error, from each endpoint."""
        thread = self._ensure_loop_thread()
        return thread.run_coroutine(thread.client.statuses())

    def reports(self) -> dict[str, NodeReport | HoldfastError]:
        """Return the node's diagnostic report, or the error, from each endpoint."""
        thread = self._ensure_loop_thread()
        return thread.run_coroutine(thread.client.reports())

    def read_lock(self, key: str) -> LockInfo:
        """Return the holders and waiters of a key, with a linearizable read.

        Args:
            key: The key to read.
        """
        thread = self._ensure_loop_thread()
        return thread.run_coroutine(thread.client.read_lock(key))

    def list_locks(
        self, prefix: str = "", *, limit: int = 100, after: str | None = None
    ) -> LockPage:
        """Return one page of the locks that are held or waited for, sorted by key.

        Args:
            prefix: List only keys with this prefix.
            limit: The maximum page size.
            after: The `next` cursor of the previous page.
        """
        thread = self._ensure_loop_thread()
        return thread.run_coroutine(thread.client.list_locks(prefix, limit=limit, after=after))

    def watch(
        self,
        prefix: str = "",
        *,
        after: int | None = None,
        restart: bool = False,
        timeout: float | None = None,
    ) -> BlockingWatch:
        """Watch lock events, continuing on another node if one fails.

        Args:
            prefix: Watch only keys with this prefix.
            after: The revision to resume from, or None to start now.
            restart: If events were dropped, yield `Restarted` instead of raising `NoLongerKept`.
            timeout: Seconds without an event after which iteration stops (it can be resumed), or None for no limit.

        Returns:
            An iterator of events. Used in a `with` block, it misses no event after the block is entered.

        Raises:
            ValueError: `timeout` is negative.
        """
        check_timeout(timeout)
        thread = self._ensure_loop_thread()
        return BlockingWatch(
            thread, thread.client.watch(prefix, after=after, restart=restart), timeout
        )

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
        """Return one page of the retained events of a key, oldest first.

        Args:
            key: The key to read.
            since: The earliest time to include, as an aware datetime or Unix seconds.
            until: The latest time to include.
            after: The `next` cursor of the previous page.
            limit: The maximum page size.
            before: Read the events before this revision instead, newest first. Older nodes refuse it.
        """
        thread = self._ensure_loop_thread()
        page = thread.client.history_page(
            key, since=since, until=until, after=after, limit=limit, before=before
        )
        return thread.run_coroutine(page)

    def history(
        self,
        key: str,
        *,
        since: datetime | float | None = None,
        until: datetime | float | None = None,
    ) -> Iterator[Record]:
        """Iterate over all retained events of a key, oldest first.

        Args:
            key: The key to read.
            since: The earliest time to include, as an aware datetime or Unix seconds.
            until: The latest time to include.
        """
        thread = self._ensure_loop_thread()
        return iterate_blocking(thread, thread.client.history(key, since=since, until=until))

    def export_history(self, *, after: int = 0) -> Iterator[bytes]:
        """Export the retained event log as JSON Lines, which `holdfast.verifying` can check.

        Args:
            after: Omit the blocks up to this revision.

        Returns:
            An iterator of chunks to write to a file.

        Raises:
            NoLongerKept: The events after `after` were dropped.
            Unreachable: The cluster cannot be reached. An interrupted export has no `end` line.
        """
        thread = self._ensure_loop_thread()
        return iterate_blocking(thread, thread.client.export_history(after=after))

    def explain(self, key: str) -> Explanation:
        """Return the state of a key, the holds that block each waiter, and recent wait and hold times.

        Args:
            key: The key to diagnose.
        """
        thread = self._ensure_loop_thread()
        return thread.run_coroutine(thread.client.explain(key))

    def closures(
        self,
        prefix: str = "",
        *,
        by: ClosedBy | None = None,
        limit: int = 100,
        after: str | None = None,
    ) -> ClosedPage:
        """Return one page of the keys that are delayed, in doubt or done, sorted by key.

        Args:
            prefix: List only keys with this prefix.
            by: List only `delay`, `in_doubt` or `done` keys.
            limit: The maximum page size.
            after: The `next` cursor of the previous page.
        """
        thread = self._ensure_loop_thread()
        return thread.run_coroutine(thread.client.closures(prefix, by=by, limit=limit, after=after))

    def force_release(
        self, key: str, *, reason: str, operator: str, token: int | None = None
    ) -> Forced:
        """End the hold of a key without its holder's consent.

        Args:
            key: The key to release. All readers of a shared lock are ended together.
            reason: The reason, for the history.
            operator: The operator's name, for the history.
            token: The token of the hold to end, or None for the current holders.

        Returns:
            The ended tokens, and a `floor` to give to the resource so that it rejects the old holders.

        Raises:
            Refused: There is no such hold (code `not_held`).
            UnknownOutcome: Some holds may not have ended. Call again.
        """
        thread = self._ensure_loop_thread()
        work = thread.client.force_release(key, reason=reason, operator=operator, token=token)
        return thread.run_coroutine(work)

    def resolve(
        self,
        key: str,
        *,
        token: int,
        reason: str,
        operator: str,
        result: str | None = None,
        retain: float | None = None,
    ) -> bool:
        """Reopen a key that is in doubt, delayed or done, or mark it as done with `result`.

        Args:
            key: The closed key.
            token: The token of the hold that closed it.
            reason: The reason, for the history.
            operator: The operator's name, for the history.
            result: The result to store; for a `once` function, its return value as JSON. Without it the work runs again.
            retain: Seconds to keep `result`. The default is 30 days.

        Returns:
            False if the key is not closed under `token`. After a lost response, this same call may have reopened it.
        """
        thread = self._ensure_loop_thread()
        work = thread.client.resolve(
            key, token=token, reason=reason, operator=operator, result=result, retain=retain
        )
        return thread.run_coroutine(work)
