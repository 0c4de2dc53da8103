"""The calls of a client that concern no lock of its own: status, holders, history, watches, and the calls of an operator.

Rule: each call is one request, and returns the response as an object; the cluster decides. `force_release` and `resolve` name the
hold by its token, so that a repeated call never ends the next hold.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final, TypeVar

import msgspec

from holdfast import wire
from holdfast.async_grant import check_retain, check_text
from holdfast.connection.attempts import NoAnswer, NotSent
from holdfast.connection.http import Endpoints
from holdfast.connection.requester import ATTEMPT_SECONDS, refusal, unreachable
from holdfast.errors import ClientClosed, HoldfastError, Refused, UnknownOutcome, Unreachable
from holdfast.export import export
from holdfast.keys import check_key
from holdfast.protocol import bodies
from holdfast.protocol.requests import NodeReportBody, Request, StatusBody
from holdfast.results.closed import Forced, closed_page_of
from holdfast.results.explanation import explanation_of
from holdfast.results.locks import cluster_of, lock_of, page_of
from holdfast.results.records import history_page_of, wall_ms
from holdfast.results.reports import report_of
from holdfast.watch import Source, Watch

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable
    from datetime import datetime

    from holdfast.connection.attempts import Answer
    from holdfast.connection.requester import Requester
    from holdfast.results.closed import ClosedBy, ClosedPage
    from holdfast.results.explanation import Explanation
    from holdfast.results.locks import ClusterInfo, LockInfo, LockPage
    from holdfast.results.records import HistoryPage, Record
    from holdfast.results.reports import NodeReport
    from holdfast.settings import Ports, Settings

Seen = TypeVar("Seen")

HISTORY_PAGE: Final = 500
"""Records in one call: a fraction of a megabyte."""


class ClusterCalls:
    """The base of `AsyncClient`, which sets these attributes."""

    _settings: Settings
    _ports: Ports
    _requester: Requester
    _is_closed: bool

    # -- status and locks

    async def status(self) -> ClusterInfo:
        """The state of the cluster, from the first node that responds."""
        return cluster_of(await self._read(StatusBody()))

    async def statuses(self) -> dict[str, ClusterInfo | HoldfastError]:
        """The state of the cluster from each endpoint, or the error of that endpoint."""
        self._check_open()
        return await self._ask_each(StatusBody(), lambda answer: cluster_of(answer.body))

    async def reports(self) -> dict[str, NodeReport | HoldfastError]:
        """For operators: the report of the node at each endpoint, or the error of that endpoint."""
        self._check_open()

        def report(answer: Answer) -> NodeReport:
            return report_of(answer.body, answer.sent_at, self._ports.clock.now())

        return await self._ask_each(NodeReportBody(), report)

    async def _ask_each(
        self, request: Request, understand: Callable[[Answer], Seen]
    ) -> dict[str, Seen | HoldfastError]:
        """Ask all endpoints at the same time. There is no failover from one to another."""
        seconds = min(self._settings.timeout, ATTEMPT_SECONDS)
        transport = self._requester.transport

        async def ask(endpoint: str) -> Seen | HoldfastError:
            try:
                answer = await transport.attempt(endpoint, request, seconds=seconds)
                return understand(answer) if answer.code is None else refusal(answer)
            except (NotSent, NoAnswer) as error:
                if isinstance(error, NotSent) and not error.may_come:
                    return unreachable(error)
                return Unreachable(str(error))  # each dead node need not say how to start a cluster

        endpoints = self._settings.endpoints
        return dict(zip(endpoints, await asyncio.gather(*map(ask, endpoints)), strict=True))

    async def read_lock(self, key: str) -> LockInfo:
        """The holders and waiters of `key`: a linearizable read."""
        check_key(key)
        return lock_of(await self._read(bodies.ReadBody(key)))

    async def list_locks(
        self, prefix: str = "", *, limit: int = 100, after: str | None = None
    ) -> LockPage:
        """The locks that have a holder or a waiter, sorted by key, beginning after the key `after`."""
        check_key(prefix)
        return page_of(await self._read(bodies.ReadBody(None, prefix, limit, after)))

    async def explain(self, key: str) -> Explanation:
        """The holders and waiters of `key`, which holder each waiter waits for, and how long grants of it have taken."""
        check_key(key)
        return explanation_of(await self._read(bodies.ExplainBody(key)))

    async def closures(
        self,
        prefix: str = "",
        *,
        by: ClosedBy | None = None,
        limit: int = 100,
        after: str | None = None,
    ) -> ClosedPage:
        """The keys that are closed, so that they cannot be acquired, sorted by key. `by`: delay, in_doubt or done; None: all."""
        check_key(prefix)
        return closed_page_of(await self._read(bodies.ClosedReadBody(prefix, by, limit, after)))

    # -- history and events

    def watch(self, prefix: str = "", *, after: int | None = None, restart: bool = False) -> Watch:
        """The events of keys that begin with `prefix`: `async with client.watch("payments/") as watch`, then `async for event in
        watch`. No event after the start of the block is missed. Without a block the watch starts with the first iteration.

        `after`: the revision to continue from (`watch.revision` of an earlier watch). If a node fails, the watch continues on
        another one. `restart`: if the cluster no longer retains the events after that revision, yield a `Restarted` and continue
        from the present, instead of raising `NoLongerKept`.
        """
        if after is not None and after < 0:
            raise ValueError(f"after is a revision, 0 or more; not {after!r}")
        check_key(prefix)
        self._check_open()
        return Watch(self._source(), prefix, after=after, restart=restart)

    async def history_page(
        self,
        key: str,
        *,
        since: datetime | float | None = None,
        until: datetime | float | None = None,
        after: int = 0,
        limit: int = 100,
    ) -> HistoryPage:
        """One page of the retained events of `key`, oldest first. `since`, `until`: aware datetimes or Unix seconds, both
        inclusive. `after`: `next` of the previous page."""
        check_key(key)
        request = bodies.HistoryBody(key, wall_ms(since), wall_ms(until), after, limit)
        return history_page_of(await self._read(request))

    async def history(
        self,
        key: str,
        *,
        since: datetime | float | None = None,
        until: datetime | float | None = None,
    ) -> AsyncIterator[Record]:
        """All retained events of `key` between two times; see `history_page`."""
        after: int | None = 0
        while after is not None:
            page = await self.history_page(
                key, since=since, until=until, after=after, limit=HISTORY_PAGE
            )
            for record in page.records:
                yield record
            after = page.next

    def export_history(self, *, after: int = 0) -> AsyncIterator[bytes]:
        """The whole retained event log as JSON Lines, in chunks to write to a file; `holdfast.verifying` checks the file.
        `after`: leave out the blocks up to this revision. Raises `NoLongerKept`, and `Unreachable`, also in the middle of the
        export (the file then has no `end` line)."""
        self._check_open()
        return export(self._source(), after)

    # -- for operators

    async def force_release(
        self, key: str, *, reason: str, operator: str, token: int | None = None
    ) -> Forced:
        """End the hold of `key` without its holder. The result has the `floor`, a new token: give it to the resource
        (`raise_floor`), which then refuses the old holder. The old holder learns it from its next renewal.

        `token`: end only the hold with this token; None: end the present one. The request always names the token of the hold, so
        a repeat after a lost response returns the same floor and never ends the next hold. All readers of a shared lock are ended
        together; of a semaphore without `token`, all present holders. Raises `Refused` (code `not_held`) if there is no such
        hold, and `UnknownOutcome`, also if only some holds could be ended: call it again.
        """
        check_key(key)
        request = bodies.ForceReleaseBody(key, reason, operator)
        if token is not None:
            return await self._force([token], request, Forced((), 0))
        holders = (await self.read_lock(key)).holders
        if not holders:
            raise Refused("not_held: nobody holds it", code="not_held", status=409)
        tokens = [each.token for each in holders]
        if holders[0].limit is None:
            return await self._force(tokens[:1], request, Forced((), 0))
        ended = Forced((), 0)
        # One response lists only some of many holders. Later holders are spared: their tokens are above the first floor.
        newest = 0
        while tokens:
            ended = await self._force(tokens, request, ended)
            newest = newest or ended.floor
            holders = (await self.read_lock(key)).holders
            tokens = [each.token for each in holders if each.token < newest]
        return ended

    async def _force(self, tokens: list[int], request: Request, before: Forced) -> Forced:
        """End these holds, one call each. The result includes `before`, that of earlier calls."""
        ended, floor = list(before.tokens), before.floor
        not_held: Refused | None = None
        for each in tokens:
            try:
                body = await self._act(msgspec.structs.replace(request, token=each))
            except HoldfastError as error:
                if isinstance(error, Refused) and error.code == wire.Code.NOT_HELD:
                    not_held = error
                    continue
                if ended:  # some holds have ended, so this is not a plain refusal
                    raise UnknownOutcome(f"some were ended ({ended}), and then: {error}") from error
                raise
            ended += map(int, body["released"])
            floor = max(floor, int(body["floor"]))
        if not_held is not None and not ended:
            raise not_held
        return Forced(tuple(ended), floor)

    async def resolve(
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
            reason: Why, for the history.
            operator: Who, for the history.
            result: The result to store; for a `once` function, its return value as JSON. Without it the work runs again.
            retain: Seconds to keep `result`; the default is 30 days.

        Returns:
            False if the key is not closed under `token`. After a lost response, this same call may have reopened it.
        """
        check_key(key)
        if result is not None:
            check_text("a result", result)
        retain_ms = None if retain is None else check_retain(retain)
        request = bodies.ResolveBody(key, token, reason, operator, result, retain_ms)
        return bool((await self._act(request))["resolved"])

    # -- requests

    async def _read(self, request: Request) -> Any:
        try:
            return await self._act(request)
        except UnknownOutcome as error:  # a read has no effect, so its outcome cannot be unknown
            raise Unreachable(str(error)) from error

    async def _act(self, request: Request) -> Any:
        self._check_open()
        give_up_at = self._requester.clock.now() + self._settings.timeout
        answer = (await self._requester.ask(request, give_up_at=give_up_at)).answer
        if answer.code is not None:
            raise refusal(answer)
        return answer.body

    def _source(self) -> Source:
        endpoints = Endpoints(self._settings.endpoints, self._ports.draw)
        clock, draw = self._ports.clock, self._ports.draw
        return Source(
            self._requester.transport,
            endpoints,
            clock,
            draw,
            self._settings.timeout,
            has_answered=self._requester.has_answered,
        )

    def _check_open(self) -> None:
        if self._is_closed:
            raise ClientClosed("the client was closed")
        self._requester.settle()
