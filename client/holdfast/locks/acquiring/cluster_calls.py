"""The client's inspection and operator calls: status, lock reads, history, watches, force release and resolve.

`force_release` and `resolve` identify a hold by its token, so a retry never affects the next hold.

The calls for watches, history, reports and records import their own modules, so that a plain lock starts without them.
"""

from __future__ import annotations

import asyncio
from sys import get_asyncgen_hooks
from typing import TYPE_CHECKING, Any, Final, Literal, cast

import msgspec
from msgspec.structs import replace

from holdfast import wire
from holdfast.errors import (
    BadRequest,
    ClientClosed,
    HoldfastError,
    Refused,
    Sealed,
    UnknownOutcome,
    Unreachable,
    Unsuitable,
)
from holdfast.locks.acquiring.export import ExportReader
from holdfast.locks.async_grant import require_string, retention_to_ms
from holdfast.locks.keys.request_checks import check_encodable, check_stored_key
from holdfast.protocol import bodies
from holdfast.protocol.decoding import MalformedResponseError, decode_response
from holdfast.protocol.requests import (
    ListPeriodsBody,
    NodeReportBody,
    ReadMoveBody,
    Request,
    StatusBody,
)
from holdfast.protocol.views import ForceReleasedView, ImportedView, MoveView, ResolvedView
from holdfast.results.closed import Forced
from holdfast.results.parsing import (
    parse_closed_page,
    parse_cluster_info,
    parse_lock_info,
    parse_lock_page,
)
from holdfast.runtime.durations import Duration, to_seconds
from holdfast.runtime.forks import count_forks
from holdfast.runtime.iterators import PageReader, ResumableIterator
from holdfast.runtime.logs import log
from holdfast.runtime.mistakes import detect_unawaited_calls
from holdfast.stores.connection.admission import CONTINUING
from holdfast.stores.connection.endpoints import Endpoints
from holdfast.stores.connection.error_responses import error_from_response
from holdfast.stores.connection.failures import unreachable_error
from holdfast.stores.connection.requester import TRY_SECONDS
from holdfast.stores.connection.transport import NoResponse, NotSent
from holdfast.table.portable import HIGH_FLOOR_ADVICE, ImportOutcome

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
    from datetime import datetime

    from holdfast.locks.acquiring.core import ClientCore, ClientCores
    from holdfast.locks.settings import Ports, Settings
    from holdfast.locks.watch import EventSource, Watch
    from holdfast.results.closed import ClosedBy, ClosedPage, Closure
    from holdfast.results.explanation import Explanation
    from holdfast.results.locks import ClusterInfo, LockInfo, LockPage
    from holdfast.results.records import HistoryGap, HistoryPage, Record
    from holdfast.results.reports import NodeReport
    from holdfast.results.transfer import ImportResult, RecordPage, VerificationPeriod
    from holdfast.stores.connection.requester import Requester
    from holdfast.stores.connection.transport import Response
    from holdfast.table.portable import MoveState, PortableRecord


HISTORY_PAGE_SIZE: Final = 500
"""The number of history records fetched in one request; well below a megabyte."""


@detect_unawaited_calls
class ClusterCalls:
    """The inspection and operator methods of `AsyncClient`."""

    _settings: Settings
    _ports: Ports
    _is_closed: bool
    _cores: ClientCores
    _core: ClientCore
    """The first core, which is the only one unless several event loops have been open at once."""

    def _current_core(self) -> ClientCore:
        """Return the client's connections, sessions and holds for this process and the running event loop."""
        count_forks()
        core = self._core
        return core if get_asyncgen_hooks()[0] is core.loop.run_marker else self._cores.find()

    @property
    def _requester(self) -> Requester:
        return self._current_core().requester

    # -- status and locks

    async def status(self) -> ClusterInfo:
        """Fetch the cluster status from the first node that responds.

        Returns:
            The leader, the term and the members.

        Raises:
            Refused: The request is invalid or not allowed.
            Unreachable: No node responded in time.
        """
        return parse_cluster_info(await self._send_read_request(StatusBody()))

    async def statuses(self) -> dict[str, ClusterInfo | HoldfastError]:
        """Fetch the cluster status from every configured endpoint.

        Returns:
            The status or the error of each endpoint.
        """
        return await self._query_all_endpoints(
            StatusBody(), lambda response: parse_cluster_info(response.body)
        )

    async def reports(self) -> dict[str, NodeReport | HoldfastError]:
        """Fetch the diagnostic report of the node at every configured endpoint.

        Returns:
            The report or the error of each endpoint.
        """
        from holdfast.results.reports import parse_node_report

        def report(response: Response) -> NodeReport:
            return parse_node_report(response.body, response.sent_at, self._ports.clock.now())

        return await self._query_all_endpoints(NodeReportBody(), report)

    async def _query_all_endpoints[T](
        self, request: Request, parse: Callable[[Response], T]
    ) -> dict[str, T | HoldfastError]:
        """Send a request to all endpoints concurrently, without retries or failover."""
        self._check_open()
        seconds = min(self._settings.timeout, TRY_SECONDS)
        transport = self._requester.transport

        async def query(endpoint: str) -> T | HoldfastError:
            try:
                response = await transport.send_once(endpoint, request, seconds=seconds)
                return parse(response) if response.code is None else error_from_response(response)
            except (NotSent, NoResponse) as error:
                if isinstance(error, NotSent) and not error.may_be_starting:
                    return unreachable_error(error)
                return Unreachable(str(error))  # omit the hint on starting a cluster
            except MalformedResponseError as error:
                return Unsuitable(f"{endpoint}: {error}")

        endpoints = self._settings.endpoints
        return dict(zip(endpoints, await asyncio.gather(*map(query, endpoints)), strict=True))

    async def read_lock(self, key: str, *, holders_after: int | None = None) -> LockInfo:
        """Read the state of one lock linearizably.

        Args:
            key: The key to read.
            holders_after: A token. A response lists only the oldest 100 holders; pass the last one's token to get the next.

        Returns:
            The holders and waiters of the key.

        Raises:
            Refused: The request is invalid or not allowed.
            Unreachable: No node responded in time.
        """
        check_stored_key(key)
        request = bodies.ReadLocksBody(key, holders_after=holders_after)
        return parse_lock_info(await self._send_read_request(request))

    async def is_locked(self, key: str) -> bool:
        """Return whether anybody holds a key, for display and diagnosis.

        Another worker may acquire the key right after the answer, so False is no permission to work. Call `acquire_lock` for that.

        Args:
            key: The key to read.

        Returns:
            True if the key has a holder, which may be the caller. A key that is only done or in doubt has none.

        Raises:
            Refused: The request is invalid or not allowed.
            Unreachable: No node responded in time.
        """
        return bool((await self.read_lock(key)).holders)

    async def list_locks(
        self, prefix: str = "", *, limit: int = 100, after: str | None = None
    ) -> LockPage:
        """List the locks that have a holder or a waiter, sorted by key.

        Args:
            prefix: The prefix of the keys to list.
            limit: The maximum size of the page.
            after: The `next` value of the previous page.

        Returns:
            One page of locks.

        Raises:
            Refused: The request is invalid or not allowed.
            Unreachable: No node responded in time.
        """
        check_stored_key(prefix, "prefix")
        return parse_lock_page(
            await self._send_read_request(bodies.ReadLocksBody(None, prefix, limit, after))
        )

    async def explain(self, key: str) -> Explanation:
        """Explain why `key` cannot be acquired, for example who holds it and who is waiting.

        Args:
            key: The key to explain.

        Returns:
            The holders and waiters, the holder that blocks each waiter, recent wait and hold times, and the last holder.

        Raises:
            Refused: The request is invalid or not allowed.
            Unreachable: No node responded in time.
            Unsuitable: The store is SQL or Redis.
        """
        from holdfast.results.history import parse_explanation

        check_stored_key(key)
        return parse_explanation(await self._send_read_request(bodies.ExplainBody(key)))

    async def closures(
        self,
        prefix: str = "",
        *,
        by: ClosedBy | None = None,
        limit: int = 100,
        after: str | None = None,
    ) -> ClosedPage:
        """List one page of the keys that are done, declined, pending, in doubt or delayed, sorted by key.

        Such keys are closed: they cannot be acquired. A key in doubt stays listed while `recover` runs.

        Args:
            prefix: The prefix of the keys to list.
            by: The kind of closure, `"delay"`, `"in_doubt"`, `"pending"` or `"done"`, which includes declined keys. None lists all.
            limit: The maximum size of the page.
            after: The `next` value of the previous page.

        Returns:
            One page of closed keys. It may be short, or empty, without being the last.

        Raises:
            Refused: The request is invalid or not allowed.
            Unreachable: No node responded in time.
            Unsuitable: The store is Redis.
        """
        check_stored_key(prefix, "prefix")
        return parse_closed_page(
            await self._send_read_request(bodies.ListClosedKeysBody(prefix, by, limit, after))
        )

    def all_closures(
        self, prefix: str = "", *, by: ClosedBy | None = None
    ) -> AsyncIterator[Closure]:
        """Iterate in key order over all done, declined, pending, in-doubt and delayed keys, fetching pages as needed.

        Args:
            prefix: The prefix of the keys to list.
            by: The kind of closure, as for `closures`.

        Returns:
            An iterator of the closed keys. Iterating again after an error or an interruption continues.

        Raises:
            Refused: The request is invalid or not allowed.
            Unreachable: No node responded in time.
            Unsuitable: The store is Redis.
        """

        async def read_page(after: str | None) -> tuple[Sequence[Closure], str | None]:
            check_stored_key(prefix, "prefix")
            request = bodies.ListClosedKeysBody(prefix, by, wire.LIST_LIMIT_MAX, after)
            page = await self._read_closed_page(request)
            return page.closed, page.next

        return ResumableIterator(PageReader(read_page))

    async def _read_due_keys(
        self, prefix: str, due: Literal["doubts", "checks"], after: str | None, limit: int
    ) -> tuple[list[Closure], str | None]:
        """Read one page of the keys that need a lookup now, and the opaque cursor of the next page. Only None ends the listing.

        `doubts` have an unknown outcome or an unbooked one, and `checks` are the other overdue pending keys.

        Raises:
            Refused: The request is invalid or not allowed.
            Unreachable: No node responded in time.
            Unsuitable: The store is Redis.
        """
        check_stored_key(prefix, "prefix")
        request = bodies.ListClosedKeysBody(prefix, None, limit, after, due)
        page = await self._read_closed_page(request)
        return list(page.closed), page.next

    async def _read_closed_page(self, request: bodies.ListClosedKeysBody) -> ClosedPage:
        """Read one page of closed keys, with the node's default size if it refuses the size in `request`."""
        try:
            return parse_closed_page(await self._send_read_request(request))
        except BadRequest as refusal:
            if refusal.field != "limit":
                raise
        request = msgspec.structs.replace(request, limit=None)
        return parse_closed_page(await self._send_read_request(request))

    # -- history and events

    def watch(self, prefix: str = "", *, after: int | None = None, restart: bool = False) -> Watch:
        """Watch the events of all keys under a prefix, failing over between nodes without gaps.

        The watch starts when its block is entered, or at the first iteration if there is no block, and misses no later event.

        With asyncio, write `async with client.watch("payments/") as watch`, then `async for event in watch`.

        Args:
            prefix: The prefix of the keys to watch.
            after: The revision to resume after, such as `revision` of an earlier watch. None starts now.
            restart: If needed events are no longer retained, yield `Restarted` and continue from now, instead of raising
                `NoLongerKept`.

        Returns:
            An iterator of events.

        Raises:
            ValueError: `after` is negative.
            Unsuitable: The store is SQL or Redis.
        """
        from holdfast.locks.watch import Watch

        if after is not None and after < 0:
            raise ValueError(f"after must be a revision of 0 or more, not {after!r}")
        check_stored_key(prefix, "prefix")
        self._check_open()
        return Watch(self._create_event_source(), prefix, after=after, restart=restart)

    async def history_page(
        self,
        key: str,
        *,
        since: datetime | float | None = None,
        until: datetime | float | None = None,
        after: int = 0,
        limit: int = 100,
        before: int | None = None,
    ) -> HistoryPage:
        """Read one page of a key's retained events, oldest first.

        Args:
            key: The key whose events to read.
            since: The earliest time, inclusive, as an aware datetime or Unix seconds.
            until: The latest time, inclusive, in the same form.
            after: The `next` value of the previous page.
            limit: The maximum size of the page.
            before: Read the events before this revision instead, newest first.

        Returns:
            One page of events, and the time at which the history begins.

        Raises:
            Refused: The request is invalid or not allowed.
            Unreachable: No node responded in time.
            Unsuitable: The store is SQL or Redis.
        """
        from holdfast.results.history import parse_history_page
        from holdfast.results.records import to_unix_ms

        check_stored_key(key)
        request = bodies.HistoryBody(
            key, to_unix_ms(since), to_unix_ms(until), after, limit, before
        )
        return parse_history_page(await self._send_read_request(request))

    def history(
        self,
        key: str,
        *,
        since: datetime | float | None = None,
        until: datetime | float | None = None,
    ) -> AsyncIterator[Record]:
        """Iterate over all retained events of a key, oldest first.

        Each gap in the range is logged as a warning; `history_page` returns them.

        Args:
            key: The key whose events to read.
            since: The earliest time, inclusive, as an aware datetime or Unix seconds.
            until: The latest time, inclusive, in the same form.

        Returns:
            An iterator of the events in the time range. Iterating again after an error or an interruption continues.

        Raises:
            Refused: The request is invalid or not allowed.
            Unreachable: No node responded in time.
            Unsuitable: The store is SQL or Redis.
        """
        reported: set[HistoryGap] = set()

        async def read_page(after: int | None) -> tuple[Sequence[Record], int | None]:
            page = await self.history_page(
                key, since=since, until=until, after=after or 0, limit=HISTORY_PAGE_SIZE
            )
            for gap in page.gaps:
                if gap not in reported:
                    reported.add(gap)
                    log.warning("%s, so events of the key may be missing", gap)
            return page.records, page.next

        return ResumableIterator(PageReader(read_page))

    def export_history(self, *, after: int = 0) -> AsyncIterator[bytes]:
        """Export the retained event log as JSON Lines, which `holdfast.verifying` can check.

        Args:
            after: The revision up to which blocks are left out.

        Returns:
            An iterator of chunks to write to a file.

        Raises:
            NoLongerKept: The events after `after` were dropped.
            Unreachable: No node responded, or the download broke off. The file then has no `end` line, and iterating
                again raises again.
            Unsuitable: The store is SQL or Redis.
        """
        self._check_open()
        return ResumableIterator(ExportReader(self._create_event_source(), after))

    # -- for operators

    async def force_release(
        self, key: str, *, reason: str, operator: str, token: int | None = None
    ) -> Forced:
        """Release the lock on `key` without its holder's cooperation.

        The holder finds out by its next renewal at the latest. Each request names a token, so a retry returns the same
        floor and never ends a later hold. All readers of a shared lock end together.

        SQL and Redis stores have no history, so this client logs the force as a warning.

        Args:
            key: The locked key.
            reason: The reason to record in the history or the log.
            operator: The operator's name to record with the reason.
            token: The token of the hold to end. None ends all current holds of the key.

        Returns:
            The ended tokens and a new `floor`. Pass the floor to the resource's `raise_floor` to fence off the old holder.

        Raises:
            Refused: There is no such hold (code `not_held`), or the request is not allowed.
            UnknownOutcome: Some or all holds may have ended. Call again.
            Unreachable: No node accepted the request in time.
        """
        check_stored_key(key)
        request = bodies.ForceReleaseBody(key, reason, operator)
        if token is not None:
            return await self._force_release_tokens([token], request, [])
        holders = (await self.read_lock(key)).holders
        if not holders:
            raise Refused(
                f"not_held: {key!r} has no holder to release", code="not_held", status=409
            )
        tokens = [each.token for each in holders]
        if holders[0].limit is None:
            return await self._force_release_together(tokens, request)
        ended = Forced((), 0)
        # One response lists only some of many holders. Later holders are spared: their tokens are above the first floor.
        answers: list[ForceReleasedView] = []
        while tokens:
            ended = await self._force_release_tokens(tokens, request, answers)
            holders = (await self.read_lock(key)).holders
            tokens = [each.token for each in holders if each.token < answers[0].floor]
        return ended

    async def _force_release_together(self, tokens: list[int], request: Request) -> Forced:
        """Force-release an exclusive holder, or all readers of a key. One token ends them all, so try each until one is held."""
        for each in tokens[:-1]:
            try:
                return await self._force_release_tokens([each], request, [])
            except Refused as error:
                if error.code != wire.Code.NOT_HELD:
                    raise
        return await self._force_release_tokens(tokens[-1:], request, [])

    async def _force_release_tokens(
        self, tokens: list[int], request: Request, answers: list[ForceReleasedView]
    ) -> Forced:
        """Force-release each token with its own request, add the results to `answers`, and return all of those as one."""
        ended = [token for answer in answers for token in answer.released]
        not_held: Refused | None = None
        for each in tokens:
            try:
                body = await self._request_or_raise(msgspec.structs.replace(request, token=each))
            except HoldfastError as error:
                if isinstance(error, Refused) and error.code == wire.Code.NOT_HELD:
                    not_held = error
                    continue
                if ended:  # some holds have ended, so this is not a plain refusal
                    raise UnknownOutcome(
                        f"force release ended only the tokens {ended}; call it again: {error}"
                    ) from error
                raise
            answers.append(decode_response(body, ForceReleasedView))
            ended += answers[-1].released
        if not_held is not None and not ended:
            raise not_held
        return Forced(
            tuple(ended),
            max(answer.floor for answer in answers),
            tuple(sorted({key for answer in answers for key in answer.other_keys})),
            all(answer.is_repeat for answer in answers),
        )

    async def resolve(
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
        """Reopen a key that is in doubt, delayed or done, or mark it as done with `result`.

        Args:
            key: The closed key.
            token: The token of the hold that closed it.
            reason: The reason to record in the history.
            operator: The operator's name to record in the history.
            result: The result to store; for a `once` handler, its return value as JSON. Without it the work runs again.
            retain: Seconds to keep `result`; the default is 30 days.
            new_idempotency_key: Give the reopened work a new `idempotency_key`, so that the provider does not replay its old
                response. A request under the old one that is still on its way would then take effect too.
            recorded: The `Closure.recorded` that the operator saw. If the key has recorded another outcome since, or has none
                and has become pending, nothing changes.

        Returns:
            False if the key is not closed under `token`, or does not match `recorded`. After a lost response, this same call
            may have reopened it; with `recorded`, that gives True until the key is acquired again.

        Raises:
            Refused: The request is invalid or not allowed.
            UnknownOutcome: The key may have been resolved. Call again.
            Unreachable: No node accepted the request in time.
            Unsuitable: The store is Redis.
        """
        check_stored_key(key)
        if result is not None:
            require_string("a result", result)
        if recorded is not None:
            require_string("a recorded outcome", recorded)
        retain_ms = None if retain is None else retention_to_ms(retain)
        request = bodies.ResolveClosedKeyBody(
            key, token, reason, operator, result, retain_ms, new_idempotency_key, recorded
        )
        if recorded in wire.PENDING_BY_RECORDED:
            request = replace(request, recorded="", pending=wire.PENDING_BY_RECORDED[recorded])
        return decode_response(await self._request_or_raise(request), ResolvedView).resolved

    # -- records that may be missing

    async def verification_periods(self) -> list[VerificationPeriod]:
        """List the verification periods: times after possible record loss, when `verify=True` makes `once` call `recover` first.

        Returns:
            The periods, sorted by prefix. The list is empty unless the store may lack records.

        Raises:
            Refused: The request is not allowed.
            Unreachable: No node responded in time.
            Unsuitable: The store is Redis.
        """
        from holdfast.results.transfer import parse_periods

        return parse_periods(await self._send_read_request(ListPeriodsBody()))

    async def start_verification(
        self, prefix: str = "", *, reason: str, operator: str, duration: Duration | None = None
    ) -> None:
        """Declare that records under `prefix` may be lost, so that `once` handlers with `verify=True` call `recover` first.

        This starts a verification period, and never shortens a running one. Use it for a loss that the store cannot detect.

        Args:
            prefix: The prefix of the keys whose records may be missing.
            reason: The reason to show with the period.
            operator: The operator's name to show with the period.
            duration: Its length in seconds; the default is the longest retention, 30 days.

        Raises:
            Refused: The request is invalid or not allowed.
            UnknownOutcome: The period may have begun. Call again.
            Unreachable: No node accepted the request in time.
            Unsuitable: The store is Redis.
        """
        check_stored_key(prefix, "prefix")
        duration_ms = None if duration is None else _duration_to_ms("duration", duration)
        request = bodies.SetVerificationBody("start", reason, operator, prefix, duration_ms)
        await self._request_or_raise(request)

    async def end_verification(
        self, prefix: str = "", *, reason: str, operator: str, after: Duration = 0
    ) -> None:
        """End or shorten the period in which `once` handlers with `verify=True` call `recover` first for keys under `prefix`.

        This never lengthens a verification period.

        Args:
            prefix: The prefix of the keys for which no duplicate from before the loss will arrive any more.
            reason: The reason to log.
            operator: The operator's name to log.
            after: Seconds until the period ends at the latest.

        Raises:
            Refused: The request is invalid or not allowed.
            UnknownOutcome: The period may have ended. Call again.
            Unreachable: No node accepted the request in time.
            Unsuitable: The store is Redis.
        """
        check_stored_key(prefix, "prefix")
        after_ms = _duration_to_ms("after", after)
        await self._request_or_raise(
            bodies.SetVerificationBody("end", reason, operator, prefix, after_ms)
        )

    async def read_records(
        self, prefix: str = "", *, limit: int = 1000, after: str | None = None
    ) -> RecordPage:
        """Export one page of results and in-doubt keys for `import_records`. A running attempt is exported as in doubt.

        The first page logs a warning with the remedy if its floor is above 2^52, which `import_records` refuses.

        Args:
            prefix: The prefix of the keys to read.
            limit: The maximum size of the page, up to 5,000.
            after: The `next` value of the previous page.

        Returns:
            One page of records, and the fence floor.

        Raises:
            Refused: The request is invalid or not allowed.
            Unreachable: No node responded in time.
            Unsuitable: The store is Redis.
        """
        from holdfast.results.transfer import parse_record_page

        check_stored_key(prefix, "prefix")
        request = bodies.ReadRecordsBody(prefix, limit, after)
        page = parse_record_page(await self._send_read_request(request))
        if after is None and page.floor > wire.IMPORTED_FLOOR_MAX:
            log.warning(
                "this export cannot be imported as it is: its fence floor is %d, but %s",
                page.floor,
                HIGH_FLOOR_ADVICE,
            )
        return page

    async def import_records(
        self,
        records: Iterable[PortableRecord],
        *,
        floor: int,
        operator: str,
        prefix: str = "",
        move: str | None = None,
    ) -> ImportResult:
        """Import `once` records from another store, and start a verification period. A conflict never overwrites a record.

        Args:
            records: At most 500 records, and 60 KiB as JSON.
            floor: The `floor` of their page, at most 2^52. Later fences are above it, even if there are no records.
            operator: The operator's name to record in the history.
            prefix: The prefix that was read, for which the period starts.
            move: The id of the move that the store must be `receiving`. A sealed store takes no other import.

        Returns:
            The outcome of each record.

        Raises:
            Refused: A record is invalid, a limit is reached, or the request is not allowed. Nothing of this batch was imported.
            UnknownOutcome: The batch may have been imported. Call again.
            Unreachable: No node accepted the request in time.
            Unsuitable: The store is Redis.
        """
        from holdfast.results.transfer import ImportResult

        check_stored_key(prefix, "prefix")
        request = bodies.ImportRecordsBody(list(records), floor, operator, prefix, move)
        imported = decode_response(await self._request_or_raise(request), ImportedView)
        return ImportResult(cast("list[ImportOutcome]", imported.outcomes), imported.floor)

    async def read_move(self) -> MoveState | None:
        """Read the part of this store in its latest move, which says whether it is sealed.

        Returns:
            The state of the move, or None if the store has never taken part in one.

        Raises:
            Refused: The request is not allowed, or the node is too old.
            Unreachable: No node responded in time.
            Unsuitable: The store is Redis.
        """
        return await _read_move_view(self._send_read_request(ReadMoveBody()))

    async def change_move(self, expected: MoveState | None, new: MoveState) -> MoveState | None:
        """Set the state of the store's move to `new`, if it is still `expected`. Each step of `holdfast move` is such a change.

        The store accepts any change, so prefer the command: a wrong change can let two stores grant the same key.

        Args:
            expected: The state that `read_move` has returned.
            new: The next state. If it is sealed, the store grants nothing once this call has returned it.

        Returns:
            The state in force afterwards. The change has taken effect, now or earlier, if that equals `new`.

        Raises:
            Refused: The request is invalid or not allowed, or a node of the cluster is too old.
            UnknownOutcome: The state may have changed. Call again.
            Unreachable: No node accepted the request in time.
            Unsuitable: The store is Redis.
        """
        for state in filter(None, (expected, new)):
            _check_texts_are_encodable(state)
        return await _read_move_view(self._request_or_raise(bodies.ChangeMoveBody(new, expected)))

    # -- requests

    async def _send_read_request(self, request: Request) -> Any:
        try:
            return await self._request_or_raise(request)
        except UnknownOutcome as error:  # a read has no effect, so its outcome cannot be unknown
            raise Unreachable(str(error)) from error

    async def _request_or_raise(self, request: Request) -> Any:
        self._check_open()
        _check_texts_are_encodable(request)
        final = await self._requester.send_with_place(request, CONTINUING)
        if final.response.code is None:
            return final.response.body
        error = error_from_response(final.response)
        if final.may_have_acted and isinstance(error, Sealed):
            raise UnknownOutcome(f"a try got no response, and its retry was refused: {error}")
        raise error

    def _create_event_source(self) -> EventSource:
        from holdfast.locks.watch import EventSource

        endpoints = Endpoints(self._settings.endpoints, self._ports.draw)
        clock, draw = self._ports.clock, self._ports.draw
        return EventSource(
            self._requester.transport,
            endpoints,
            clock,
            draw,
            self._settings.timeout,
            has_responded=self._requester.has_responded,
            client=self,
        )

    def _check_open(self) -> None:
        if self._is_closed:
            raise ClientClosed("the client was closed")


async def _read_move_view(response: Awaitable[Any]) -> MoveState | None:
    try:
        return decode_response(await response, MoveView).move
    except Refused as error:
        if error.code != wire.Code.NOT_FOUND:
            raise
        message = "this node knows no moves; upgrade every node of the cluster first, and check with `holdfast doctor`"
        raise Refused(message, code=error.code, detail=error.detail, status=error.status) from error


def _check_texts_are_encodable(struct: msgspec.Struct) -> None:
    for field, value in msgspec.structs.asdict(struct).items():
        if isinstance(value, str):
            check_encodable(field, value)


def _duration_to_ms(name: str, duration: Duration) -> int:
    seconds, seconds_max = to_seconds(duration), wire.VERIFICATION_MS_MAX // 1000
    if not 0 <= seconds <= seconds_max:
        raise ValueError(f"{name} must be 0 to {seconds_max} seconds, not {seconds!r}")
    return round(seconds * wire.MS_PER_SECOND)
