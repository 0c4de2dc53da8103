"""Shared support for HTTP handlers: reading requests, accessing the node and building responses.

A handler decodes the request, authorizes its keys, submits an operation or reads the lock table, and builds a redacted
response. Failures are raised as `Problem`. When a client disconnects, the handler is cancelled while awaiting the node,
which is how the node notices. Handlers must never catch or shield that cancellation.
"""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec
from aiohttp import hdrs, web

from holdfast import wire
from holdfast.protocol import bodies, queries, views
from holdfast.protocol.calls import problem_for_outcome
from holdfast.protocol.problems import Problem, bad_request, problem_from_refusal
from holdfast.protocol.views import ConfigReloadedView
from holdfast.table.limits.definitions import Limits
from holdfast.table.operations import Acquire
from holdfast.table.outcomes import Granted, TableOutcome
from holdfast.table.rules.validation import relax_for_retry
from holdfast.wire import Code
from holdfast_coordinator.config import HistorySettings
from holdfast_coordinator.http.auth import ownership
from holdfast_coordinator.http.auth.visibility import redact_deadlock_cycle
from holdfast_coordinator.http.routes.late_writes import RejectedStaleWriteLog
from holdfast_coordinator.http.routes.sliced_read import ReadSteps, SlicedRead
from holdfast_coordinator.http.server import media, problem_responses
from holdfast_coordinator.http.server.doubt_monitor import DoubtMonitor
from holdfast_coordinator.http.server.reconciler_monitor import ReconcilerMonitor
from holdfast_coordinator.http.server.tenant_monitor import TenantMonitors
from holdfast_coordinator.http.server.time_slices import TimeSliceScheduler
from holdfast_coordinator.node.diagnostics.usage import label_quotas
from holdfast_coordinator.node.submissions import FutureSubmission
from holdfast_coordinator.node.types import NodePort, Unknown

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Mapping

    from holdfast.table.machine import Machine
    from holdfast.table.operations import Operation
    from holdfast.table.state import State
    from holdfast_coordinator.access import Identity
    from holdfast_coordinator.config import HttpLimits
    from holdfast_coordinator.http.server.metrics import Metrics

    Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

BODY_READ_SECONDS_MAX: Final = 10.0
"""Timeout for receiving a request body; a client that needs longer for 64 KiB is stuck or malicious."""

PAGE_BYTES_MAX: Final = 5 << 20
"""Size in JSON at which a page is cut short. It fits 1,000 keys with 4 KiB of data each; clients accept 16 MiB."""

_JSON_HEADERS: Final = {"Content-Type": wire.MEDIA_JSON, "Cache-Control": "no-store"}
_MSGPACK_HEADERS: Final = {"Content-Type": wire.MEDIA_MSGPACK, "Cache-Control": "no-store"}
_encode_json = msgspec.json.Encoder().encode
_encode_msgpack = msgspec.msgpack.Encoder().encode


class IncrementalScan(Protocol):
    """A search of the lock table that runs in steps of a few milliseconds."""

    def step(self, state: State) -> bool:
        """Advance the search by one step and return whether it is complete."""


@dataclass(eq=False, slots=True)
class HandlerContext:
    """The node, metrics and limits shared by all HTTP handlers, with helpers to read and change the lock table."""

    node: NodePort
    metrics: Metrics
    machine_limits: Limits
    """The lock table's limits as of the last applied entry, which can be read at any time."""
    limits: HttpLimits
    new_session: Callable[[], str]
    history: HistorySettings = field(default_factory=HistorySettings)
    reloader: Callable[[], Awaitable[ConfigReloadedView]] | None = None
    """The function that reloads cluster.yml, or None to reload only the node's addresses."""
    time_slices: TimeSliceScheduler = field(default_factory=TimeSliceScheduler)
    late_writes: RejectedStaleWriteLog = field(default_factory=RejectedStaleWriteLog)
    doubts: DoubtMonitor = field(init=False)
    reconcilers: ReconcilerMonitor = field(init=False)
    tenants: TenantMonitors = field(init=False)
    _configured_labels: Mapping[str, str] = field(default_factory=dict, init=False)

    def __post_init__(self) -> None:
        self.doubts = DoubtMonitor(self.node, self.time_slices, self.metrics.now)
        self.reconcilers = ReconcilerMonitor(self.node, self.time_slices, self.metrics.now)
        self.tenants = TenantMonitors(self.node, self.time_slices, self.metrics.now)

    def follow_limits(self) -> None:
        """Refresh this context's copy of the lock table's limits. Call this method after each applied log entry."""
        state = self.node.machine.state
        if state.limits is not self.machine_limits:
            self.machine_limits = state.limits
            self.set_quota_labels(self._configured_labels)

    def set_quota_labels(self, configured: Mapping[str, str]) -> None:
        """Give the metrics a label for every quota in force, preferring the labels `configured` in cluster.yml."""
        self._configured_labels = configured
        self.metrics.quota_labels = label_quotas(self.machine_limits.quotas, configured)

    async def reload_config(self) -> ConfigReloadedView:
        """Reload the configuration, or raise `AdminRefused`."""
        if self.reloader is None:
            return ConfigReloadedView(await self.node.reload_addresses())
        return await self.reloader()

    def build_operation[B, T](
        self, parse: Callable[[B, Callable[[], str], Limits], T], body: B
    ) -> T:
        """Validate a request body against the limits, and return its operation or raise `Problem`."""
        try:
            return parse(body, self.new_session, self.machine_limits)
        except Problem as problem:
            if getattr(body, "session", None) is None:
                raise  # each attempt gets a new session, so this is no retry
            return self.build_possible_retry(partial(parse, body, self.new_session), problem)

    def build_possible_retry[T](self, build: Callable[[Limits], T], problem: Problem) -> T:
        """Call `build` with relaxed limits, in case the request is a retry from before a limit changed. Else raise `problem`.

        For example, an acquire is granted, its response is lost, and then `ttl_ms_max` is lowered. The retry must still get the
        grant. Only the lock table can recognize a retry. It refuses a new request with the same code and field as `problem`.
        """
        with contextlib.suppress(Problem):  # `problem` names the range in force
            operation = build(relax_for_retry(self.machine_limits))
            if not isinstance(operation, Acquire) or operation.request_id is not None:
                return operation
        raise problem

    async def submit[O: TableOutcome](
        self, identity: Identity, operation: Operation, expected: type[O]
    ) -> O:
        """Submit an operation on behalf of `identity` and return its successful outcome.

        Raises:
            Problem: The outcome is not of the `expected` type.
        """
        outcome = await self.node.submit(
            ownership.scope_session_id(identity, operation), identity.name or ""
        )
        if not isinstance(outcome, Unknown):
            outcome = ownership.unscope_session_id(identity, operation, outcome)
        if isinstance(outcome, expected):
            return outcome
        raise self.convert_to_problem(identity, outcome)

    def release_unsent_grant(
        self, identity: Identity, operation: Acquire, granted: Granted
    ) -> None:
        """Release a grant whose caller has disconnected, unless a request id lets the caller ask again."""
        scoped = ownership.scope_session_id(identity, operation)
        submission = FutureSubmission(scoped, 0)
        submission.respond(msgspec.structs.replace(granted, session=scoped.session))
        self.node.abandon(submission)

    def convert_to_problem(self, identity: Identity, outcome: TableOutcome | Unknown) -> Problem:
        """Convert an unsuccessful outcome to an API error, hiding keys that `identity` may not see."""
        if isinstance(outcome, Unknown):
            return Problem(Code.UNKNOWN_OUTCOME, outcome.detail)
        problem = problem_for_outcome(outcome, self.node.session_ref)
        if problem.cycle:
            problem.cycle = redact_deadlock_cycle(identity, problem.cycle)
        return problem

    async def wait_for_linearizable_read(self) -> Machine:
        """Wait until this node has caught up with the leader, and return the lock table for a linearizable read.

        The table must be read before the next `await`. A failed read has no effect, so the `Problem` is never
        `unknown_outcome`.
        """
        refusal = await self.node.barrier()
        if refusal is None:
            return await self.node.readable_table()
        if isinstance(refusal, Unknown):
            raise Problem(
                Code.NO_LEADER,
                f"{refusal.detail}; use ?consistency=local for a possibly stale read from this node",
            )
        raise problem_from_refusal(refusal, self.node.session_ref)

    async def run_in_time_slice[T](self, read_table: Callable[[Machine], T]) -> T:
        """Run a slow function on the lock table in its own time slice, and return the result."""
        await self.time_slices.wait_for_slice()
        machine = await self.node.readable_table()
        began = self.metrics.now()
        try:
            return read_table(machine)
        finally:
            self.time_slices.charge_time(self.metrics.now() - began)

    async def scan_in_slices[P: IncrementalScan, S: msgspec.Struct](
        self, scan: P, consistency: queries.Consistency, build_page: Callable[[Machine, P], S]
    ) -> S:
        """Run a lock table scan in time slices, and build the result page in the same slice as the last step."""
        if consistency == "linearizable":
            await self.wait_for_linearizable_read()

        def step(machine: Machine) -> S | None:
            return build_page(machine, scan) if scan.step(machine.state) else None

        while (page := await self.run_in_time_slice(step)) is None:
            pass
        return self.add_lag_if_local_read(page, consistency)

    async def read_in_slices[S: msgspec.Struct](
        self, read: Callable[[State], ReadSteps[S]], consistency: queries.Consistency
    ) -> S:
        """Run a generator that reads the lock table in time slices, and return its result."""
        return await self.scan_in_slices(SlicedRead(read), consistency, lambda _, scan: scan.result)

    def add_lag_if_local_read[S: msgspec.Struct](
        self, view: S, consistency: queries.Consistency
    ) -> S:
        """Return `view`, marked with this node's lag if the read was local."""
        return views.mark_as_local_read(view, self.node.lag_ms) if consistency == "local" else view

    async def respond_with_table_read[S: msgspec.Struct](
        self,
        request: web.Request,
        consistency: queries.Consistency,
        read_table: Callable[[Machine], S],
    ) -> web.Response:
        """Respond with a quick read of the lock table, either linearizable or local and marked with its staleness."""
        if consistency == "local":
            machine = await self.node.readable_table()
        else:
            machine = await self.wait_for_linearizable_read()
        return build_response(request, self.add_lag_if_local_read(read_table(machine), consistency))


def define_post_route(path: str, handler: Handler) -> web.RouteDef:
    """Define a POST route that supports `Expect: 100-continue`."""
    return web.post(path, handler, expect_handler=_handle_expect_header)


def parse_query(request: web.Request, allowed: frozenset[str]) -> dict[str, str]:
    """Parse the request's query string, rejecting parameters that are not in `allowed`."""
    return queries.parse_query_string(request.rel_url.raw_query_string, allowed)


def parse_consistency(request: web.Request) -> queries.Consistency:
    """Return the requested read consistency, rejecting any other query parameter."""
    return queries.parse_consistency(parse_query(request, queries.CONSISTENCY_PARAMETERS))


def build_response(request: web.BaseRequest, body: Any, status: int = 200) -> web.Response:
    """Build an HTTP response in JSON or msgpack, according to the request's Accept header."""
    if media.wants_msgpack(request.headers.get(hdrs.ACCEPT)):
        return web.Response(body=_encode_msgpack(body), status=status, headers=_MSGPACK_HEADERS)
    return web.Response(body=_encode_json(body), status=status, headers=_JSON_HEADERS)


def fit_page[S: msgspec.Struct](items: Iterable[S]) -> list[S]:
    """Return the leading `items`, stopping once their size reaches `PAGE_BYTES_MAX`. Size is measured after JSON escaping."""
    page, size = [], 0
    for item in items:
        page.append(item)
        size += len(_encode_json(item))
        if size >= PAGE_BYTES_MAX:
            break
    return page


async def read_body_rejecting_query[B](request: web.Request, decode: Callable[..., B]) -> B:
    """Read and decode the request body, rejecting any query parameters."""
    if request.rel_url.raw_query_string:
        parse_query(request, queries.NO_PARAMETERS)
    return await read_body(request, decode)


async def read_query_or_body[B](
    request: web.Request,
    allowed: frozenset[str],
    parse: Callable[[dict[str, str]], B],
    decode: Callable[..., B],
) -> tuple[B, queries.Consistency]:
    """Return the arguments and consistency of a read: from the body of a POST, or else from the query."""
    is_post = request.method == hdrs.METH_POST
    values = parse_query(request, queries.CONSISTENCY_PARAMETERS if is_post else allowed)
    consistency = queries.parse_consistency(values)
    return await read_body(request, decode) if is_post else parse(values), consistency


async def read_body[B](request: web.Request, decode: Callable[..., B]) -> B:
    """Read and decode a JSON or msgpack request body, enforcing the size and time limits."""
    headers = request.headers
    msgpack = media.is_msgpack_content_type(headers.get(hdrs.CONTENT_TYPE))
    if headers.get(hdrs.CONTENT_ENCODING, "identity").lower() != "identity":
        # Refusing compression rules out decompression bombs; lock requests are small anyway.
        detail = "compressed requests are not supported; send the body without Content-Encoding"
        raise Problem(Code.UNSUPPORTED_MEDIA_TYPE, detail, headers={"Accept-Encoding": "identity"})
    if request.content.is_eof():
        # The body usually arrives with the headers, and `read_nowait` is cheaper than `read`.
        data = request.content.read_nowait()
        if len(data) > request.client_max_size:
            raise web.HTTPRequestEntityTooLarge(request.client_max_size)
    else:
        try:
            async with asyncio.timeout(BODY_READ_SECONDS_MAX):
                data = await request.read()
        except TimeoutError:
            raise _build_body_timeout_error() from None
    return decode(data, msgpack=msgpack)


def _build_body_timeout_error() -> Problem:
    detail = f"the request body did not arrive within {BODY_READ_SECONDS_MAX:g} s; retry"
    return Problem(Code.BAD_REQUEST, detail, field=bodies.BODY, headers={"Connection": "close"})


async def _handle_expect_header(request: web.Request) -> web.StreamResponse | None:
    """Send `100 Continue` if the Expect header requests it, and reject any other expectation."""
    if request.headers.get(hdrs.EXPECT, "").lower() == "100-continue":
        await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        # A nonzero output size would signal that the final response has started.
        request.writer.output_size = 0
        return None
    # Expect handlers run outside the middleware, so return the error instead of raising.
    return problem_responses.build_error_response(
        bad_request("Expect", "must be 100-continue or omitted")
    )
