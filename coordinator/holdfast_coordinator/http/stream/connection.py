"""The server side of one WebSocket connection that carries batches of lock operations.

    frame -> decode -> validate each entry -> submit to the node -> batched responses -> frame

Work is done per frame where possible: an operation has no task, future or timer, and responses are batched per event
loop iteration. A window (`stream_wire`) bounds the client's pending operations. If the send buffer fills up, the node
stops reading and eventually disconnects the client.

A disconnect does not cancel operations. The client learns their outcomes by retrying on any node with the same request
id, token or session. A waiter keeps its queue position for `RECONNECT_GRACE_SECONDS` and is then withdrawn, whereas a
plain HTTP waiter is withdrawn at once.
"""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from aiohttp import WSMsgType, web
from msgspec.structs import replace

from holdfast.protocol import fields, stream_entries, stream_wire
from holdfast.protocol.problems import Problem, bad_request
from holdfast.table.operations import Acquire, CloseSession, RenewSession, ReopenSession
from holdfast.table.outcomes import Granted, Renewed, TableOutcome
from holdfast.wire import Code
from holdfast_coordinator.http.auth.authentication import get_identity
from holdfast_coordinator.http.auth.ownership import derive_scoped_session_id, scope_session_id
from holdfast_coordinator.http.auth.rights import (
    authorize,
    is_always_authorized,
    select_readable_keys,
)
from holdfast_coordinator.http.server.rate_limits import enforce_rate_limits
from holdfast_coordinator.http.stream import frames
from holdfast_coordinator.http.stream.watch import EventWatch
from holdfast_coordinator.node.types import Submission

if TYPE_CHECKING:
    from typing import Any

    from holdfast.table.machine import Machine
    from holdfast.table.operations import Operation
    from holdfast_coordinator.http.routes.handler_context import HandlerContext
    from holdfast_coordinator.http.server.chunked_response import StreamTimeouts
    from holdfast_coordinator.http.server.rate_limits import RateLimiter
    from holdfast_coordinator.http.stream.watchers import WatcherRegistry
    from holdfast_coordinator.node.types import Unknown

SMALL_FRAME_BYTES: Final = 4 * 1024
"""Largest frame that is processed without waiting for a time slice: about 50 operations, or 0.3 ms."""

RECONNECT_GRACE_SECONDS: Final = 2.0
"""Time for which a disconnected client's waiters keep their queue positions: longer than a failover, shorter than a lease."""

SEND_BUFFER_HIGH_WATER_BYTES: Final = 256 * 1024
"""Send buffer size above which the node stops reading from the client."""

SEND_BUFFER_MAX_BYTES: Final = 4 * 1024 * 1024
"""Send buffer size above which the connection is aborted: four times the typical responses to a full window."""

IDLE_PING_SECONDS: Final = 30.0
"""Idle time before the client is pinged; the connection closes if no pong arrives within half this time."""

TRACKED_SESSIONS_MAX: Final = 1_024
"""Maximum sessions per connection for which the node pushes loss notifications.

A client uses one session, plus one for each time-bounded hold.
"""


@dataclass(frozen=True, slots=True)
class StreamContext:
    """The state shared by all WebSocket connections of a node."""

    context: HandlerContext
    rates: RateLimiter
    watchers: WatcherRegistry
    timeouts: StreamTimeouts
    unflushed_connections: dict[StreamConnection, None] = field(default_factory=dict)
    """Connections with queued responses, in order. They are flushed after the current log entry or loop iteration."""

    def flush_connections(self) -> None:
        """Send the queued responses of all connections."""
        unflushed = self.unflushed_connections
        try:
            for connection in tuple(unflushed):
                connection.flush()
        finally:
            if unflushed:  # one connection has raised an exception
                asyncio.get_running_loop().call_soon(self.flush_connections)


class _StreamRequest(Submission):
    """A pending operation from a WebSocket client, which receives its outcome by callback instead of a future."""

    __slots__ = ("connection", "is_answered", "number", "outcome", "started_at")

    started_at: float
    connection: StreamConnection
    number: int
    outcome: TableOutcome | Unknown
    """The operation's result, set only on success."""

    def respond(self, outcome: TableOutcome | Unknown) -> None:
        self.is_answered = True
        connection = self.connection
        if type(outcome) in frames.SUCCESS_OUTCOME_TYPES:
            self.outcome = outcome
            if not connection.succeeded:
                connection.schedule_flush()
            connection.succeeded.append(self)
        else:
            connection.queue_failure_response(self, outcome)


_allocate_request: Final = object.__new__


class _TrackedSession(NamedTuple):
    """A session's id in the lock table, and the force-released tokens already reported to its client."""

    session: str
    forced: frozenset[int] = frozenset()


class StreamConnection:
    """The server side of one client's WebSocket; call `run`, and then `on_closed`."""

    def __init__(
        self, shared: StreamContext, socket: web.WebSocketResponse, request: web.Request
    ) -> None:
        self._shared = shared
        self._socket = socket
        self._request = request
        transport = request.transport
        assert transport is not None  # noqa: S101 - `prepare` has written to it
        self._transport = transport
        self._loop = asyncio.get_running_loop()
        self._pending_requests: set[_StreamRequest] = set()
        self._outgoing_entries: list[Any] = []
        """Entries for the next outgoing frame, sent ahead of the responses for `succeeded`."""
        self.succeeded: list[_StreamRequest] = []
        self._is_ended = False
        self._identity = get_identity(request)
        self._tenant = self._identity.name or ""
        self._routes_to_authorize = {
            kind: call
            for kind, call in frames.ENTRY_ROUTES.items()
            if not is_always_authorized(self._identity, call)
        }
        """The equivalent HTTP route of each entry type that needs an authorization check for this client."""
        self._watches: dict[int, tuple[EventWatch, asyncio.Task[None]]] = {}
        self._drain_task: asyncio.Task[None] | None = None
        """The shared, never cancelled task that finishes when the send buffer drains or the connection closes."""
        self._sessions: dict[str, _TrackedSession] = {}
        """Sessions used on this connection, keyed by the client's session id."""

    async def run(self) -> None:
        """Send the greeting, then process incoming frames until the connection closes."""
        heartbeat_seconds = self._shared.timeouts.heartbeat_seconds
        status = self._shared.context.node.status()
        wants_members = stream_wire.HEADER_MEMBERS in self._request.headers
        members = [each.http for each in status.nodes] if wants_members else []
        self.queue_entry(frames.build_greeting(status.node, heartbeat_seconds, members))
        self.notify_topology()
        self.flush()
        socket, protocol, node = self._socket, self._request.protocol, self._shared.context.node
        while True:
            message = await socket.receive()
            if message.type is WSMsgType.BINARY:
                if len(message.data) > SMALL_FRAME_BYTES:
                    is_valid = await self._shared.context.run_in_time_slice(
                        partial(self._process_frame, message.data)
                    )
                else:
                    machine = await node.readable_table()
                    is_valid = self._process_frame(message.data, machine)
                if not is_valid:
                    return
            elif message.type is WSMsgType.TEXT:
                await socket.close(
                    code=stream_wire.CLOSE_PROTOCOL,
                    message=b"text frames are not supported; send binary frames",
                )
                return
            else:
                return
            if protocol.writing_paused and not await self.wait_until_writable():
                return

    async def wait_until_writable(self) -> bool:
        """Wait for room in the send buffer, or abort the connection and return False on timeout."""
        if not self._request.protocol.writing_paused or await self._wait_for_drain():
            return True
        self._transport.abort()
        return False

    async def _wait_for_drain(self) -> bool:
        if self._transport.get_write_buffer_size() < SEND_BUFFER_HIGH_WATER_BYTES:
            return True
        # Time 0: two watches and `run` wait on aiohttp's single drain future. Time 1: the client cancels one watch.
        # Without a separate task, that would cancel the future, and with it the other watch and `run`.
        if self._drain_task is None or self._drain_task.done():
            loop = asyncio.get_running_loop()
            self._drain_task = loop.create_task(self._drain_send_buffer(), name="stream: drain")
        timeout_seconds = self._shared.timeouts.slow_reader_seconds
        done, _ = await asyncio.wait({self._drain_task}, timeout=timeout_seconds)
        return bool(done)

    async def _drain_send_buffer(self) -> None:
        with contextlib.suppress(ConnectionError):  # `run` detects the disconnect
            await self._request.writer.drain()

    def _process_frame(self, data: bytes, machine: Machine) -> bool:
        """Decode a frame and submit its operations, or close the connection and return False if the frame is invalid."""
        try:
            entries = frames.decode_frame(data)
        except frames.MalformedFrameError:
            self._close_with_error(
                stream_wire.CLOSE_PROTOCOL, b"malformed frame; send a msgpack array of entries"
            )
            return False
        if len(entries) > stream_wire.FRAME_OPERATIONS_MAX:
            self._close_with_error(
                stream_wire.CLOSE_TOO_BIG, b"too many operations in one frame; split the batch"
            )
            return False
        started_at = self._shared.context.metrics.now()
        submissions: list[_StreamRequest] = []
        room = stream_wire.WINDOW - len(self._pending_requests)
        for entry in entries:
            operation = self._dispatch_entry(entry, machine, has_room=len(submissions) < room)
            if operation is None:
                continue
            # Inlines the constructor, to save a Python call per operation.
            call = _allocate_request(_StreamRequest)
            call.operation = operation
            call.admitted_ns = call.sequence = 0
            call.abandoned = call.is_answered = False
            call.is_first_try = type(entry) is stream_entries.AcquireEntry and entry.first_try
            call.connection = self
            call.number = entry.call
            call.started_at = started_at
            submissions.append(call)
        self._pending_requests.update(submissions)
        self._shared.context.node.submit_all(submissions, self._tenant)
        return True

    def _dispatch_entry(
        self,
        entry: stream_entries.AnyRequestEntry | frames.InvalidEntry,
        machine: Machine,
        *,
        has_room: bool,
    ) -> Operation | None:
        """Return the operation to submit for a frame entry, or None if the entry was rejected or controls a watch."""
        if isinstance(entry, frames.InvalidEntry):
            self._reject_entry(entry.call, entry.problem)
            return None
        try:
            if isinstance(entry, stream_entries.WatchControlEntry):
                self._handle_watch_entry(entry)
            elif has_room:
                return self._authorize_operation(entry, machine)
            else:
                detail = f"this connection has its maximum of {stream_wire.WINDOW} pending requests; wait for responses"
                self.queue_error(entry.call, Problem(Code.OVERLOADED, detail))
        except Problem as problem:
            self._reject_entry(entry.call, problem)
        return None

    def _authorize_operation(
        self, entry: stream_entries.AnyOperationEntry, machine: Machine
    ) -> Operation:
        """Authorize, validate and rate-limit a frame entry, and return its lock table operation.

        Raises:
            Problem: The entry is invalid or not allowed for the identity that opened the connection.
        """
        shared, identity = self._shared, self._identity
        if (route := self._routes_to_authorize.get(type(entry))) is not None:
            authorize(identity, route, frames.get_requested_keys(entry))
        try:
            operation = frames.build_operation(entry, shared.context.machine_limits)
        except Problem as problem:
            build = partial(frames.build_operation, entry)
            operation = shared.context.build_possible_retry(build, problem)
        name = entry.session
        tracked = self._sessions.get(name)
        if tracked is None:
            tracked = _TrackedSession(derive_scoped_session_id(identity, name))
            if len(self._sessions) < TRACKED_SESSIONS_MAX:
                self._sessions[name] = tracked
        if isinstance(operation, ReopenSession):
            operation = scope_session_id(identity, operation)
        elif tracked.session != name:
            operation = replace(operation, session=tracked.session)
        if shared.rates.has_rates and type(operation) is Acquire:
            enforce_rate_limits(shared.rates, machine, operation)
        if type(operation) is CloseSession:
            self._sessions.pop(name, None)
        return operation

    # Responses

    def queue_failure_response(self, call: _StreamRequest, outcome: TableOutcome | Unknown) -> None:
        """Queue the error response for an unsuccessful operation and record its metrics."""
        self._pending_requests.discard(call)
        metrics = self._shared.context.metrics
        problem = self._shared.context.convert_to_problem(self._identity, outcome)
        self.queue_error(call.number, problem)
        if type(call.operation) is Acquire:
            metrics.observe_acquire(problem.code.value, metrics.now() - call.started_at)
        elif type(call.operation) is RenewSession:
            metrics.observe_renewal(metrics.now() - call.started_at, problem.status)

    def _queue_success_responses(self) -> None:
        """Queue the responses of all newly succeeded operations and record their latency."""
        requests, self.succeeded = self.succeeded, []
        self._pending_requests.difference_update(requests)
        metrics = self._shared.context.metrics
        now, started_at, count = metrics.now(), 0.0, 0
        for call in requests:  # requests from one frame share a start time
            response = frames.build_success_response(call.number, call.outcome, call.operation)
            self._outgoing_entries.append(response)
            if type(call.outcome) is Granted:
                if call.started_at != started_at:
                    if count:
                        metrics.observe_granted(now - started_at, count)
                    started_at, count = call.started_at, 0
                count += 1
            elif type(call.outcome) is Renewed:
                metrics.observe_renewal(now - call.started_at)
        if count:
            metrics.observe_granted(now - started_at, count)

    def _reject_entry(self, call: int, problem: Problem) -> None:
        """Reject an invalid frame entry and cancel any watch with the same call number.

        The client interprets an error under a watch's number as the end of that watch.
        """
        if (known := self._watches.get(call)) is not None:
            known[1].cancel()
        self.queue_error(call, problem)

    def queue_error(self, call: int, problem: Problem) -> None:
        """Queue an error response for request number `call` and count the rejection."""
        self._shared.context.metrics.count_rejected(problem.code.value, problem.limit)
        self.queue_entry(frames.build_error_entry(call, problem))

    def queue_entry(self, entry: stream_entries.Entry) -> None:
        """Append an entry to the next outgoing frame, preserving the order of responses."""
        if self.succeeded:
            self._queue_success_responses()
        elif not self._outgoing_entries:
            self.schedule_flush()
        self._outgoing_entries.append(entry)

    def schedule_flush(self) -> None:
        """Schedule the queued responses to be sent in the next event loop iteration at the latest."""
        unflushed = self._shared.unflushed_connections
        if not unflushed:
            self._loop.call_soon(self._shared.flush_connections)
        unflushed[self] = None

    def flush(self) -> None:
        """Send all queued responses as one WebSocket frame."""
        self._shared.unflushed_connections.pop(self, None)
        if self.succeeded:
            self._queue_success_responses()
        answers, self._outgoing_entries = self._outgoing_entries, []
        transport = self._transport
        if not answers or self._is_ended or transport.is_closing():
            return
        if transport.get_write_buffer_size() > SEND_BUFFER_MAX_BYTES:
            transport.abort()
            return
        # Server frames are unmasked and uncompressed, so write them directly.
        # aiohttp's `send_bytes` is a coroutine and would need a task per frame.
        payload = frames.encode_frame(answers)
        transport.write(_encode_frame_header(len(payload)) + payload)

    # Event watches

    def _handle_watch_entry(self, entry: stream_entries.AnyWatchEntry) -> None:
        """Start an event watch, extend its flow-control window or cancel it, as the entry requests.

        Raises:
            Problem: The entry is invalid, forbidden or exceeds a limit.
        """
        known = self._watches.get(entry.call)
        if isinstance(entry, stream_entries.WatchEntry):
            if known is not None:
                raise bad_request(
                    "call", "is already used by another watch; choose a new call number"
                )
            if len(self._watches) >= stream_wire.WATCHES_MAX:
                detail = f"this connection has its maximum of {stream_wire.WATCHES_MAX} watches; cancel one first"
                raise Problem(Code.LIMIT_REACHED, detail, limit="stream_watches")
            readable = select_readable_keys(self._identity, fields.validate_prefix(entry.prefix))
            shared = self._shared
            heartbeat_seconds = shared.timeouts.heartbeat_seconds
            watch = EventWatch(
                shared.context, shared.watchers, self, entry, readable, heartbeat_seconds
            )
            task = asyncio.get_running_loop().create_task(watch.run(), name="stream: watch")
            self._watches[entry.call] = watch, task
            task.add_done_callback(partial(self._on_watch_ended, entry.call))
        elif isinstance(entry, stream_entries.WatchCreditEntry):
            if known is not None:  # otherwise the watch has just ended
                known[0].add_credit(entry.count)
        else:
            if known is not None:
                known[1].cancel()
            self.queue_entry(stream_entries.WatchEndedEntry(entry.call))

    def _on_watch_ended(self, call: int, _: asyncio.Task[None]) -> None:
        self._shared.watchers.unregister()
        self._watches.pop(call, None)

    # Notifications

    def notify_topology(self) -> None:
        """Notify the client of changed cluster members, and of the leader's address so that it can save a hop."""
        status = self._shared.context.node.status()
        if (members := frames.build_members_notice(status)) is not None:
            self.queue_entry(members)
        if (leader := frames.build_leader_notice(status)) is not None:
            self.queue_entry(leader)

    def notify_lost_leases(self, machine: Machine) -> int:
        """Notify the client of its ended sessions and force-released holds.

        Returns:
            The work done, for time slicing: the number of sessions checked, plus one.
        """
        sessions = list(self._sessions.items())
        for name, tracked in sessions:
            if machine.has_session_ended(tracked.session):
                del self._sessions[name]
                self.queue_entry(stream_entries.SessionEndedEntry(0, name))
                continue
            tokens = machine.unacknowledged_forced_tokens(tracked.session)
            if not tracked.forced.issuperset(tokens):
                self.queue_entry(stream_entries.HoldsForcedEntry(0, name, tuple(tokens)))
            self._sessions[name] = _TrackedSession(tracked.session, frozenset(tokens))
        return len(sessions) + 1

    # Closing

    async def close_for_shutdown(self) -> None:
        """Send the queued responses and close the WebSocket because the node is shutting down."""
        self.flush()
        await self._socket.close(code=stream_wire.CLOSE_GOING_AWAY, message=b"the node is stopping")

    def _close_with_error(self, code: int, reason: bytes) -> None:
        self.flush()
        payload = code.to_bytes(2, "big") + reason
        self._transport.write(b"\x88" + bytes([len(payload)]) + payload)
        self._transport.close()

    def on_closed(self) -> None:
        """Cancel a closed connection's watches, and abandon its pending requests after the reconnect grace period."""
        if self.succeeded:
            self._queue_success_responses()
        self._is_ended = True
        self._outgoing_entries.clear()
        for _, task in self._watches.values():
            task.cancel()
        if self._pending_requests:
            asyncio.get_running_loop().call_later(RECONNECT_GRACE_SECONDS, self._abandon_requests)

    def _abandon_requests(self) -> None:
        # Requests that the client retried elsewhere were superseded and are no longer in this set.
        for call in list(self._pending_requests):
            self._shared.context.node.abandon(call)
        self._pending_requests.clear()


def _encode_frame_header(length: int) -> bytes:
    """Encode the header of an unmasked binary WebSocket frame (RFC 6455, 5.2)."""
    if length < 126:
        return bytes((0x82, length))
    if length < 65_536:
        return b"\x82\x7e" + length.to_bytes(2, "big")
    return b"\x82\x7f" + length.to_bytes(8, "big")
