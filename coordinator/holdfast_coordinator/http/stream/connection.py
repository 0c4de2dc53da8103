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

from holdfast.protocol import fields, stream_wire
from holdfast.protocol.problems import Problem, bad_request
from holdfast.table.operations import Acquire, CloseSession, RenewSession
from holdfast.table.outcomes import Granted, Outcome, Renewed
from holdfast.wire import Code
from holdfast_coordinator.http.auth.authentication import identity_of
from holdfast_coordinator.http.auth.ownership import session_in_table
from holdfast_coordinator.http.auth.rights import authorize, may_always, readable
from holdfast_coordinator.http.server.rate_limits import ask_rates
from holdfast_coordinator.http.stream import frames
from holdfast_coordinator.http.stream.watch import Watch
from holdfast_coordinator.node.types import Submission

if TYPE_CHECKING:
    from collections.abc import Sequence
    from typing import Any

    from holdfast.table import Machine
    from holdfast.table.operations import Operation
    from holdfast_coordinator.http.routes.calls import Calls
    from holdfast_coordinator.http.server.chunked_response import Patience
    from holdfast_coordinator.http.server.rate_limits import Rates
    from holdfast_coordinator.http.stream.watchers import Watchers
    from holdfast_coordinator.node.types import Unknown

SMALL_FRAME_BYTES: Final = 4 * 1024
"""Largest frame that is processed without waiting for a time slice: about 50 operations, or 0.3 ms."""

RESUME_SECONDS: Final = 2.0
"""Time for which a disconnected client's waiters keep their queue positions: longer than a failover, shorter than a lease."""

UNSENT_HIGH_BYTES: Final = 256 * 1024
"""Send buffer size above which the node stops reading from the client."""

UNSENT_MAX_BYTES: Final = 4 * 1024 * 1024
"""Send buffer size above which the connection is aborted: four times the typical responses to a full window."""

SILENCE_SECONDS: Final = 30.0
"""Idle time before the client is pinged; the connection closes if no pong arrives within half this time."""

SESSIONS_TOLD_MAX: Final = 1_024
"""Maximum sessions per connection for which the node pushes loss notifications.

A client uses one session, plus one for each time-bounded hold.
"""


@dataclass(frozen=True, slots=True)
class Shared:
    """The state shared by all WebSocket connections of a node."""

    calls: Calls
    rates: Rates
    watchers: Watchers
    patience: Patience
    answering: set[Connection] = field(default_factory=set)
    """Connections with queued responses, flushed after the current log entry or event loop iteration."""


class _Call(Submission):
    """A pending operation from a WebSocket client, which receives its outcome by callback instead of a future."""

    __slots__ = ("began", "connection", "is_answered", "number", "outcome")

    began: float
    connection: Connection
    number: int
    outcome: Outcome | Unknown
    """The operation's result, set only on success."""

    def answer(self, outcome: Outcome | Unknown) -> None:
        self.is_answered = True
        connection = self.connection
        if type(outcome) in frames.SUCCESSES:
            self.outcome = outcome
            if not connection.succeeded:
                connection.begin_answers()
            connection.succeeded.append(self)
        else:
            connection.queue_failure_response(self, outcome)


_new_call: Final = object.__new__


class _Told(NamedTuple):
    """A session's id in the lock table, and the force-released tokens already reported to its client."""

    session: str
    forced: frozenset[int] = frozenset()


class Connection:
    """The server side of one client's WebSocket; call `run`, and then `on_closed`."""

    def __init__(self, shared: Shared, socket: web.WebSocketResponse, request: web.Request) -> None:
        self._shared = shared
        self._socket = socket
        self._request = request
        transport = request.transport
        assert transport is not None  # noqa: S101 - `prepare` has written to it
        self._transport = transport
        self._loop = asyncio.get_running_loop()
        self._has_rates = bool(shared.rates)
        self._open: set[_Call] = set()
        self._answers: list[Any] = []
        """Entries for the next outgoing frame, sent ahead of the responses for `succeeded`."""
        self.succeeded: list[_Call] = []
        self._is_ended = False
        self._identity = identity_of(request)
        self._tenant = self._identity.name or ""
        self._may_all = all(
            may_always(self._identity, call) for call in frames.ENTRY_ROUTES.values()
        )
        """Whether the client may run every operation on every key, so that entries need no authorization."""
        self._watches: dict[int, tuple[Watch, asyncio.Task[None]]] = {}
        self._draining: asyncio.Task[None] | None = None
        """The shared, never cancelled task that finishes when the send buffer drains or the connection closes."""
        self._sessions: dict[str, _Told] = {}
        """Sessions used on this connection, keyed by the client's session id."""

    async def run(self) -> None:
        """Send the greeting, then process incoming frames until the connection closes."""
        heartbeat_seconds = self._shared.patience.heartbeat_seconds
        self.say(frames.hello(self._shared.calls.node.status().node, heartbeat_seconds))
        self.tell_nodes()
        self.flush()
        socket, protocol = self._socket, self._request.protocol
        while True:
            message = await socket.receive()
            if message.type is WSMsgType.BINARY:
                if len(message.data) > SMALL_FRAME_BYTES:
                    is_taken = await self._shared.calls.look(partial(self._take, message.data))
                else:
                    machine = await self._shared.calls.node.whole()
                    is_taken = self._take(message.data, machine)
                if not is_taken:
                    return
            elif message.type is WSMsgType.TEXT:
                await socket.close(
                    code=stream_wire.CLOSE_PROTOCOL,
                    message=b"text frames are not supported; send binary frames",
                )
                return
            else:
                return
            if protocol.writing_paused and not await self.taken():
                return

    async def taken(self) -> bool:
        """Wait for room in the send buffer, or abort the connection and return False on timeout."""
        if not self._request.protocol.writing_paused or await self._drained():
            return True
        self._transport.abort()
        return False

    async def _drained(self) -> bool:
        if self._transport.get_write_buffer_size() < UNSENT_HIGH_BYTES:
            return True
        # Time 0: two watches and `run` wait on aiohttp's single drain future. Time 1: the client cancels one watch.
        # Without a separate task, that would cancel the future, and with it the other watch and `run`.
        if self._draining is None or self._draining.done():
            loop = asyncio.get_running_loop()
            self._draining = loop.create_task(self._drain(), name="stream: drain")
        patience_seconds = self._shared.patience.slow_reader_seconds
        done, _ = await asyncio.wait({self._draining}, timeout=patience_seconds)
        return bool(done)

    async def _drain(self) -> None:
        with contextlib.suppress(ConnectionError):  # `run` detects the disconnect
            await self._request.writer.drain()

    def _take(self, data: bytes, machine: Machine) -> bool:
        """Decode a frame and submit its operations, or close the connection and return False if the frame is invalid."""
        try:
            entries = frames.decode_frame(data)
        except frames.Unreadable:
            self._close(
                stream_wire.CLOSE_PROTOCOL, b"malformed frame; send a msgpack array of entries"
            )
            return False
        if len(entries) > stream_wire.FRAME_OPERATIONS_MAX:
            self._close(
                stream_wire.CLOSE_TOO_BIG, b"too many operations in one frame; split the batch"
            )
            return False
        began = self._shared.calls.metrics.now()
        submissions: list[_Call] = []
        room = stream_wire.WINDOW - len(self._open)
        for entry in entries:
            operation = self._unusual(entry, machine, has_room=len(submissions) < room)
            if operation is None:
                continue
            # Inlines the constructor, to save a Python call per operation.
            call = _new_call(_Call)
            call.operation = operation
            call.admitted_ns = call.sequence = 0
            call.abandoned = call.is_answered = False
            call.connection = self
            call.number = entry.call
            call.began = began
            submissions.append(call)
        self._open.update(submissions)
        self._shared.calls.node.submit_all(submissions, self._tenant)
        return True

    def _unusual(
        self, entry: frames.AnyEntry | frames.Wrong, machine: Machine, *, has_room: bool
    ) -> Operation | None:
        """Return the operation to submit for a frame entry, or None if the entry was rejected or controls a watch."""
        if isinstance(entry, frames.Wrong):
            self._turn_down(entry.call, entry.problem)
            return None
        try:
            if isinstance(entry, frames.Watching):
                self._watch(entry)
            elif has_room:
                return self._operation_of(entry, machine)
            else:
                detail = f"this connection has its maximum of {stream_wire.WINDOW} pending requests; wait for responses"
                self.refuse(entry.call, Problem(Code.OVERLOADED, detail))
        except Problem as problem:
            self._turn_down(entry.call, problem)
        return None

    def _operation_of(self, entry: frames.AnyOperation, machine: Machine) -> Operation:
        """Authorize, validate and rate-limit a frame entry, and return its lock table operation.

        Raises:
            Problem: The entry is invalid or not allowed for the identity that opened the connection.
        """
        shared, identity = self._shared, self._identity
        if not self._may_all:
            authorize(identity, frames.call_of(entry), frames.keys_of(entry))
        operation = frames.operation_of(entry, shared.calls.machine_limits)
        name = entry.session
        told = self._sessions.get(name)
        if told is None:
            told = _Told(session_in_table(identity, name))
            if len(self._sessions) < SESSIONS_TOLD_MAX:
                self._sessions[name] = told
        if told.session != name:
            operation = replace(operation, session=told.session)
        if self._has_rates and type(operation) is Acquire:
            ask_rates(shared.rates, machine, operation)
        if type(operation) is CloseSession:
            self._sessions.pop(name, None)
        return operation

    # Responses

    def queue_failure_response(self, call: _Call, outcome: Outcome | Unknown) -> None:
        """Queue the error response for an unsuccessful operation and record its metrics."""
        self._open.discard(call)
        metrics = self._shared.calls.metrics
        problem = self._shared.calls.problem_of(self._identity, outcome)
        self.refuse(call.number, problem)
        if type(call.operation) is Acquire:
            metrics.observe_acquire(problem.code.value, metrics.now() - call.began)
        elif type(call.operation) is RenewSession:
            metrics.observe_renewal(metrics.now() - call.began, problem.status)

    def _tell_successes(self) -> None:
        """Queue the responses of all newly succeeded operations and record their latency."""
        requests, self.succeeded = self.succeeded, []
        self._open.difference_update(requests)
        self._answers += frames.answers(requests)
        metrics = self._shared.calls.metrics
        now, began, count = metrics.now(), 0.0, 0
        for call in requests:  # requests from one frame share a start time
            if type(call.outcome) is Granted:
                if call.began != began:
                    if count:
                        metrics.observe_granted(now - began, count)
                    began, count = call.began, 0
                count += 1
            elif type(call.outcome) is Renewed:
                metrics.observe_renewal(now - call.began)
        if count:
            metrics.observe_granted(now - began, count)

    def _turn_down(self, call: int, problem: Problem) -> None:
        """Reject an invalid frame entry and cancel any watch with the same call number.

        The client interprets an error under a watch's number as the end of that watch.
        """
        if (known := self._watches.get(call)) is not None:
            known[1].cancel()
        self.refuse(call, problem)

    def refuse(self, call: int, problem: Problem) -> None:
        """Queue an error response for request number `call` and count the rejection."""
        self._shared.calls.metrics.count_rejected(problem.code.value, problem.limit)
        self.say(frames.refused(call, problem))

    def say(self, entry: Sequence[Any]) -> None:
        """Append an entry to the next outgoing frame, preserving the order of responses."""
        if self.succeeded:
            self._tell_successes()
        elif not self._answers:
            self.begin_answers()
        self._answers.append(entry)

    def begin_answers(self) -> None:
        """Schedule the queued responses to be sent in the next event loop iteration at the latest."""
        self._shared.answering.add(self)
        self._loop.call_soon(self.flush)

    def flush(self) -> None:
        """Send all queued responses as one WebSocket frame."""
        self._shared.answering.discard(self)
        if self.succeeded:
            self._tell_successes()
        answers, self._answers = self._answers, []
        transport = self._transport
        if not answers or self._is_ended or transport.is_closing():
            return
        if transport.get_write_buffer_size() > UNSENT_MAX_BYTES:
            transport.abort()
            return
        # Server frames are unmasked and uncompressed, so write them directly.
        # aiohttp's `send_bytes` is a coroutine and would need a task per frame.
        payload = frames.encode_frame(answers)
        transport.write(_head(len(payload)) + payload)

    # Event watches

    def _watch(self, entry: frames.AnyWatch) -> None:
        """Start an event watch, extend its flow-control window or cancel it, as the entry requests.

        Raises:
            Problem: The entry is invalid, forbidden or exceeds a limit.
        """
        known = self._watches.get(entry.call)
        if isinstance(entry, frames.WatchEntry):
            if known is not None:
                raise bad_request(
                    "call", "is already used by another watch; choose a new call number"
                )
            if len(self._watches) >= stream_wire.WATCHES_MAX:
                detail = f"this connection has its maximum of {stream_wire.WATCHES_MAX} watches; cancel one first"
                raise Problem(Code.LIMIT_REACHED, detail, limit="stream_watches")
            prefixes = readable(self._identity, fields.prefix(entry.prefix))
            shared = self._shared
            heartbeat_seconds = shared.patience.heartbeat_seconds
            watch = Watch(shared.calls, shared.watchers, self, entry, prefixes, heartbeat_seconds)
            task = asyncio.get_running_loop().create_task(watch.run(), name="stream: watch")
            self._watches[entry.call] = watch, task
            task.add_done_callback(partial(self._watch_ended, entry.call))
        elif isinstance(entry, frames.MoreEntry):
            if known is not None:  # otherwise the watch has just ended
                known[0].more(entry.count)
        else:
            if known is not None:
                known[1].cancel()
            self.say((stream_wire.UNWATCH, entry.call))

    def _watch_ended(self, call: int, _: asyncio.Task[None]) -> None:
        self._shared.watchers.leave()
        self._watches.pop(call, None)

    # Notifications

    def tell_nodes(self) -> None:
        """Notify the client of changed cluster members, and of the leader's address so that it can save a hop."""
        status = self._shared.calls.node.status()
        if (members := frames.members(status)) is not None:
            self.say(members)
        if (leader := frames.leader(status)) is not None:
            self.say(leader)

    def tell_losses(self, machine: Machine) -> int:
        """Notify the client of its ended sessions and force-released holds.

        Returns:
            The work done, for time slicing: the number of sessions checked, plus one.
        """
        sessions = list(self._sessions.items())
        for name, told in sessions:
            if machine.has_ended(told.session):
                del self._sessions[name]
                self.say(frames.ended(name))
                continue
            tokens = machine.forced_of(told.session)
            if not told.forced.issuperset(tokens):
                self.say(frames.forced(name, tuple(tokens)))
            self._sessions[name] = _Told(told.session, frozenset(tokens))
        return len(sessions) + 1

    # Closing

    async def go_away(self) -> None:
        """Send the queued responses and close the WebSocket because the node is shutting down."""
        self.flush()
        await self._socket.close(code=stream_wire.CLOSE_GOING_AWAY, message=b"the node is stopping")

    def _close(self, code: int, why: bytes) -> None:
        self.flush()
        payload = code.to_bytes(2, "big") + why
        self._transport.write(b"\x88" + bytes([len(payload)]) + payload)
        self._transport.close()

    def end(self) -> None:
        """Cancel a closed connection's watches, and abandon its pending requests after the reconnect grace period."""
        if self.succeeded:
            self._tell_successes()
        self._is_ended = True
        self._answers.clear()
        for _, task in self._watches.values():
            task.cancel()
        if self._open:
            asyncio.get_running_loop().call_later(RESUME_SECONDS, self._abandon)

    def _abandon(self) -> None:
        # Requests that the client retried elsewhere were superseded and are no longer in this set.
        for call in list(self._open):
            self._shared.calls.node.abandon(call)
        self._open.clear()


def _head(length: int) -> bytes:
    """Encode the header of an unmasked binary WebSocket frame (RFC 6455, 5.2)."""
    if length < 126:
        return bytes((0x82, length))
    if length < 65_536:
        return b"\x82\x7e" + length.to_bytes(2, "big")
    return b"\x82\x7f" + length.to_bytes(8, "big")
