"""The blocking form of `holdfast.cluster_calls`: each call runs the asynchronous one on the client's thread and waits for it."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING

from holdfast.blocking.iterating import check_timeout, each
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
    """The base of `Client`."""

    @abstractmethod
    def _running(self) -> LoopThread:
        """The thread of this process, started on first use."""

    def status(self) -> ClusterInfo:
        """See `AsyncClient.status`."""
        thread = self._running()
        return thread.run(thread.client.status())

    def statuses(self) -> dict[str, ClusterInfo | HoldfastError]:
        """See `AsyncClient.statuses`."""
        thread = self._running()
        return thread.run(thread.client.statuses())

    def reports(self) -> dict[str, NodeReport | HoldfastError]:
        """See `AsyncClient.reports`."""
        thread = self._running()
        return thread.run(thread.client.reports())

    def read_lock(self, key: str) -> LockInfo:
        """See `AsyncClient.read_lock`."""
        thread = self._running()
        return thread.run(thread.client.read_lock(key))

    def list_locks(
        self, prefix: str = "", *, limit: int = 100, after: str | None = None
    ) -> LockPage:
        """See `AsyncClient.list_locks`."""
        thread = self._running()
        return thread.run(thread.client.list_locks(prefix, limit=limit, after=after))

    def watch(
        self,
        prefix: str = "",
        *,
        after: int | None = None,
        restart: bool = False,
        timeout: float | None = None,
    ) -> BlockingWatch:
        """See `AsyncClient.watch`. `timeout`: the iteration ends if no event came for this many seconds, and may be
        started again; None: it waits as long as it takes."""
        check_timeout(timeout)
        thread = self._running()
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
    ) -> HistoryPage:
        """See `AsyncClient.history_page`."""
        thread = self._running()
        page = thread.client.history_page(key, since=since, until=until, after=after, limit=limit)
        return thread.run(page)

    def history(
        self,
        key: str,
        *,
        since: datetime | float | None = None,
        until: datetime | float | None = None,
    ) -> Iterator[Record]:
        """See `AsyncClient.history`."""
        thread = self._running()
        return each(thread, thread.client.history(key, since=since, until=until))

    def export_history(self, *, after: int = 0) -> Iterator[bytes]:
        """See `AsyncClient.export_history`."""
        thread = self._running()
        return each(thread, thread.client.export_history(after=after))

    def explain(self, key: str) -> Explanation:
        """See `AsyncClient.explain`."""
        thread = self._running()
        return thread.run(thread.client.explain(key))

    def closures(
        self,
        prefix: str = "",
        *,
        by: ClosedBy | None = None,
        limit: int = 100,
        after: str | None = None,
    ) -> ClosedPage:
        """See `AsyncClient.closures`."""
        thread = self._running()
        return thread.run(thread.client.closures(prefix, by=by, limit=limit, after=after))

    def force_release(
        self, key: str, *, reason: str, operator: str, token: int | None = None
    ) -> Forced:
        """See `AsyncClient.force_release`."""
        thread = self._running()
        work = thread.client.force_release(key, reason=reason, operator=operator, token=token)
        return thread.run(work)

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
        """See `AsyncClient.resolve`."""
        thread = self._running()
        work = thread.client.resolve(
            key, token=token, reason=reason, operator=operator, result=result, retain=retain
        )
        return thread.run(work)
