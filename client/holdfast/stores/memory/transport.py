"""The transport for the memory store, which executes typed requests on an in-process lock table.

`holdfast.protocol` validates requests and builds responses, so they equal those of a cluster node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from holdfast import wire
from holdfast.errors import ClientClosed, NoLongerKept, Unsuitable
from holdfast.protocol import bodies, operations, record_calls, views
from holdfast.protocol.calls import (
    CALLS_BY_TYPE,
    WriteCallDefinition,
    check_field_types,
    problem_for_outcome,
)
from holdfast.protocol.history.export import export_event_log
from holdfast.protocol.history.history_details import (
    ClosedKeysSearch,
    ExplanationSearch,
    HoldEndCache,
)
from holdfast.protocol.history.history_search import HistorySearch
from holdfast.protocol.history.history_views import (
    HistoryPage,
    build_event_view,
    build_history_page,
    explanation_view,
)
from holdfast.protocol.history.watching import (
    events_dropped_problem,
    filter_events_by_prefix,
    validate_start_revision,
)
from holdfast.protocol.operations import is_attempt
from holdfast.protocol.problems import Problem
from holdfast.protocol.requests import ListPeriodsBody, ReadMoveBody, StatusBody
from holdfast.protocol.views import RecordPageView
from holdfast.results.history import parse_event_record
from holdfast.runtime.session_ids import new_session_id
from holdfast.stores.base import WAITERS_SHOWN_MAX, session_ref
from holdfast.stores.connection.error_responses import error_from_response
from holdfast.stores.connection.transport import NoResponse, Response
from holdfast.stores.memory.node import NODE_NAME, ExpiryTimer, MemoryNode, QueuedAcquire, Wakeup
from holdfast.stores.transport import (
    ResponseBody,
    build_outcome_body,
    problem_response,
    single_node_status,
    success_response,
)
from holdfast.table.event_log import NoLongerKept as Dropped
from holdfast.table.once.import_rules import WITH_RECORD, read_portable_record
from holdfast.table.queries.views import list_holders_after, permit_all_keys
from holdfast.wire import Code

if TYPE_CHECKING:
    from collections.abc import Iterator

    from holdfast.protocol.history.history_search import IncrementalSearch
    from holdfast.protocol.requests import Request
    from holdfast.results.records import Record
    from holdfast.runtime.clock import Clock
    from holdfast.runtime.process_claims import ProcessClaim
    from holdfast.table.event_log import EventRecord as LogRecord
    from holdfast.table.machine import Machine
    from holdfast.table.outcomes import LockView


RECORDS_PER_STEP_MAX: Final = 256
"""The maximum number of events read while the table is locked; about two milliseconds of work."""
CLAIM_PAUSES: Final = (0.01, 0.02, 0.04, 0.08, 0.15, 0.3, 0.4)
"""The seconds between the tries to take a claim from a process that may be ending, such as the parent of a daemon."""


class MemoryTransport:
    """One client's transport to an in-process lock table. It opens a session only if this process can take `claim`."""

    def __init__(self, node: MemoryNode, clock: Clock, claim: ProcessClaim | None = None) -> None:
        self._claim = claim
        self._claim_pauses = iter(CLAIM_PAUSES)
        """Each pause is made only once, so that later calls are refused at once."""
        self._node = node
        self._clock = clock
        self._expiry_timer = ExpiryTimer(node)
        self._hold_ends = HoldEndCache()
        self._is_closed = False

    async def send_once(self, endpoint: str, request: Request, *, seconds: float) -> Response:
        """Execute one request on the lock table and return its response."""
        self._check_open()
        if type(request) is bodies.OpenSessionBody and self._claim is not None:
            await self._take_claim(self._claim)
        sent_at = self._clock.now()
        await asyncio.sleep(0)  # without I/O, a caller in a loop would starve other tasks
        try:
            request = check_field_types(request)
            call = CALLS_BY_TYPE.get(type(request))
            body = await (
                self._execute_write(call, request, seconds) if call else self._execute_read(request)
            )
        except Problem as problem:
            return problem_response(problem, sent_at, endpoint)
        except TimeoutError as error:
            raise NoResponse(f"{endpoint} did not respond within {seconds:.3g} s") from error
        return success_response(body, sent_at, endpoint)

    async def open_feed(
        self, endpoint: str, prefix: str, after: int | None, *, seconds: float
    ) -> MemoryFeed:
        """Open a feed of the table's events under `prefix`."""
        begin = self._read_table(
            endpoint, lambda machine: validate_start_revision(machine.event_log, after)
        )
        return MemoryFeed(self._node, self._expiry_timer, prefix, begin)

    async def open_export(self, endpoint: str, after: int, *, seconds: float) -> ExportStream:
        """Start exporting the table's event log after a revision."""
        return ExportStream(
            self._read_table(
                endpoint, lambda table: export_event_log(table.event_log, NODE_NAME, after)
            )
        )

    def _read_table[T](self, endpoint: str, query: Callable[[Machine], T]) -> T:
        self._check_open()
        try:
            return self._node.query_table(query)
        except Problem as problem:
            raise error_from_response(
                problem_response(problem, self._clock.now(), endpoint)
            ) from None

    async def aclose(self) -> None:
        """Close this transport. The lock table lives on for other clients."""
        self._is_closed = True
        await self._expiry_timer.stop()

    def _check_open(self) -> None:
        if self._is_closed:
            raise ClientClosed("the client was closed")

    async def _take_claim(self, claim: ProcessClaim) -> None:
        while not claim.try_take():
            if (pause := next(self._claim_pauses, None)) is None:
                raise Unsuitable(
                    f"{claim.name} serves one process, and another process that shares this client through a fork has locked "
                    "through it; for several processes use sqlite:////path/locks.db or a cluster"
                )
            await asyncio.sleep(pause)

    # -- request execution

    async def _execute_write(
        self, call: WriteCallDefinition, request: Request, seconds: float
    ) -> ResponseBody:
        """Submit a request that changes the table and await its result; may raise `Problem` or `TimeoutError`."""
        node = self._node
        operation = call.operation(request, new_session_id, node.limits)
        outcome = node.submit(operation)
        if isinstance(outcome, QueuedAcquire):
            async with self._clock.timeout(seconds):
                with self._expiry_timer:
                    outcome = await node.wait_for_outcome(outcome)
        if isinstance(outcome, call.success):
            return build_outcome_body(call, outcome, is_attempt=is_attempt(operation))
        raise problem_for_outcome(outcome, session_ref)

    async def _execute_read(self, request: Request) -> msgspec.Struct | dict[str, Any]:
        """Execute a read-only request; may raise `Problem`."""
        if isinstance(request, bodies.HistoryBody):
            return await self._read_history(request)
        if isinstance(request, bodies.ExplainBody):
            explaining = self._node.query_table(partial(_begin_explanation, request))
            await self._run_search(explaining)
            return explaining.view
        found = self._node.query_table(partial(_query_table, request))
        if isinstance(found, views.ClosedPage):
            search = ClosedKeysSearch(found.closed, self._hold_ends)
            await self._run_search(search)
            return search.complete_page(found)
        return found

    async def _read_history(self, body: bodies.HistoryBody) -> HistoryPage:
        read = operations.parse_history_request(body, wire.LIST_LIMIT_MAX)
        search = HistorySearch.for_request(read)
        await self._run_search(search)
        records = [build_event_view(each) for each in search.found]
        return self._node.query_table(
            lambda table: build_history_page(read.key, records, search.following, table.event_log)
        )

    async def _run_search(self, search: IncrementalSearch) -> None:
        while not self._node.query_table(lambda table: search.scan_blocks(table.event_log)):  # noqa: ASYNC110 - the loop does work
            await asyncio.sleep(0)  # let other tasks run between search steps


def _begin_explanation(body: bodies.ExplainBody, machine: Machine) -> ExplanationSearch:
    explanation = machine.explain(operations.parse_explain_request(body))
    view = explanation_view(explanation, session_ref, WAITERS_SHOWN_MAX)
    return ExplanationSearch(view, machine.event_log.last_revision)


def _lock_view(lock: LockView) -> views.LockState:
    return views.build_lock_state_view(lock, session_ref, WAITERS_SHOWN_MAX)


def _read_lock(machine: Machine, read: operations.SingleLockQuery) -> views.LockState:
    lock = _lock_view(machine.lock(read.key))
    if read.holders_after is None:
        return lock
    page = list_holders_after(machine.state, read.key, read.holders_after, WAITERS_SHOWN_MAX)
    return views.add_holder_details(lock, page, session_ref)


def _query_table(request: Request, machine: Machine) -> msgspec.Struct | dict[str, Any]:
    match request:
        case bodies.ReadLocksBody():
            read = operations.parse_read_locks_request(request, wire.LIST_LIMIT_MAX)
            if isinstance(read, operations.SingleLockQuery):
                return _read_lock(machine, read)
            locks, following = machine.locks(read.prefix, read.after, read.limit)
            return views.LockPage([_lock_view(each) for each in locks], following)
        case bodies.ListClosedKeysBody():
            page = operations.parse_closed_keys_request(request, wire.LIST_LIMIT_MAX)
            if request.due is not None and machine.state.seal is not None:
                raise problem_for_outcome(machine.state.seal, session_ref)
            closed, following = machine.closures(page.prefix, page.by, page.after, page.limit)
            return views.ClosedPage(
                [views.build_closed_key_view(each) for each in closed], following
            )
        case bodies.ReadRecordsBody():
            keys, following = machine.list_keys(
                WITH_RECORD, *record_calls.parse_records_request(request)
            )
            found = [read_portable_record(machine.state, key) for key in keys]
            return RecordPageView(list(filter(None, found)), following, machine.last_token)
        case ListPeriodsBody():
            return record_calls.build_periods_view(machine.state.periods, machine.cluster_time_ms)
        case ReadMoveBody():
            return views.MoveView(machine.state.move)
        case StatusBody():
            return single_node_status(NODE_NAME, machine.cluster_time_ms)
    raise Problem(Code.NOT_FOUND, "this call needs the nodes of a cluster; memory:// has none")


class MemoryFeed:
    """An event feed that reads the in-process event log. It never times out."""

    def __init__(self, node: MemoryNode, keeper: ExpiryTimer, prefix: str, after: int) -> None:
        self.revision: int = after
        self._node = node
        self._keeper = keeper
        self._prefixes = (prefix,)
        self._has_new_events = Wakeup()
        node.add_event_listener(self._has_new_events)

    async def read(self, seconds: float) -> list[Record]:
        """Wait for new events and return those under the prefix; raise `NoLongerKept` if some were dropped."""
        while True:
            self._has_new_events.clear()
            try:
                records = self._node.query_table(self._read_batch)
            except Dropped:
                first_revision = self._node.query_table(
                    lambda table: table.event_log.first_revision
                )
                detail = events_dropped_problem(first_revision).detail
                raise NoLongerKept(detail, detail=detail, first_revision=first_revision) from None
            if records:
                events = filter_events_by_prefix(self._prefixes, records, permit_all_keys)
                self.revision = records[-1].revision
                return [parse_event_record(msgspec.to_builtins(each)) for each in events]
            with self._keeper:  # expiries produce events too
                await self._has_new_events.wait()

    def close(self) -> None:
        """Unsubscribe from the lock table's events."""
        self._node.remove_event_listener(self._has_new_events)

    def _read_batch(self, machine: Machine) -> list[LogRecord]:
        return machine.event_log.read(self.revision, RECORDS_PER_STEP_MAX)


class ExportStream:
    """A byte stream that yields the chunks of an in-process history export."""

    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks = chunks

    async def read(self, seconds: float) -> bytes:
        """Return the next chunk of the export, or empty bytes at its end."""
        await asyncio.sleep(0)
        return next(self._chunks, b"")

    def close(self) -> None:
        """Do nothing, because an in-process export holds no connection."""
