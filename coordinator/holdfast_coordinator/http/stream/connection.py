"""One connection of the stream: a client's operations, many to a frame, and everything that the node has to say to it.

    frame -> decode -> [check each entry] -> node.submit_all -> ... apply ... -> answers of one apply -> frame

Rule: nothing here is done for each operation that can be done for a frame. There is no task, no future and no timer for an
operation; an entry is checked in one place (`Connection._submission_of`), and answers are gathered for the turn of the loop in
which they come. Both directions are bounded: a client by its window (`stream_wire`), a node by what it lets stand in the buffer of
a connection, behind which it reads no more, and cuts it off if nothing is taken.

A connection that ends means nothing for what was asked on it: each operation has a name of its own (a request id, a token, a
session), its outcome is unknown to the client until it asks again under that name, here or at another node. A waiter keeps its
place for `RESUME_SECONDS`, so that a client whose connection broke stands where it stood; if nobody has come for it by then, its
client is taken for dead, as a plain call's is at once.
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
"""Longer than a client takes to connect to another node and ask again, shorter than anybody's lease is likely to be."""

UNSENT_HIGH_BYTES: Final = 256 * 1024
"""Answers that a client has not taken; above it no more is read from it."""

UNSENT_MAX_BYTES: Final = 4 * 1024 * 1024
"""Above it the connection is cut off: the answers to a whole window of ordinary operations are a quarter of this."""

SILENCE_SECONDS: Final = 30.0
"""A connection without a word for so long is pinged, and given up after half as long again."""

SESSIONS_TOLD_MAX: Final = 1_024
"""Sessions of one connection whose end is told on it. A client has one, and one for each bounded hold."""


@dataclass(frozen=True, slots=True)
class Shared:
    """What the connections of one node have in common."""

    calls: Calls
    rates: Rates
    watchers: Watchers
    patience: Patience
    answering: set[Connection] = field(default_factory=set)
    """Those that have something to say, which leaves with the end of this turn of the loop, or of this entry."""


class _Call(Submission):
    """One operation of a connection. It is the submission itself, so that there is one object for each operation and no future."""

    __slots__ = ("began", "connection", "is_answered", "number", "outcome")

    began: float
    connection: Connection
    number: int
    outcome: Outcome | Unknown
    """Once it is answered, if that is a success."""

    def answer(self, outcome: Outcome | Unknown) -> None:
        self.is_answered = True
        connection = self.connection
        if type(outcome) in frames.SUCCESSES:
            self.outcome = outcome
            if not connection.succeeded:
                connection.begin_answers()
            connection.succeeded.append(self)
        else:
            connection.failed(self, outcome)


_new_call: Final = object.__new__


class _Told(NamedTuple):
    """Of one session: its id in the lock table, and the forced holds of which the caller has been told."""

    session: str
    forced: frozenset[int] = frozenset()


class Connection:
    """`run` it; then `end` it."""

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
        """Entries of the next frame; behind them come those of `succeeded`."""
        self.succeeded: list[_Call] = []
        self._is_ended = False
        self._identity = identity_of(request)
        self._tenant = self._identity.name or ""
        self._may_all = all(
            may_always(self._identity, call) for call in frames.ENTRY_ROUTES.values()
        )
        """Every operation of a frame, for every key: then no entry has to be asked about."""
        self._watches: dict[int, tuple[Watch, asyncio.Task[None]]] = {}
        self._draining: asyncio.Task[None] | None = None
        """Ends when the connection takes more, or is over. One for whoever waits for that; nobody cancels it."""
        self._sessions: dict[str, _Told] = {}
        """Sessions that were used here, by what the caller calls them."""

    async def run(self) -> None:
        """Take frames until the connection ends."""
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
                await socket.close(code=stream_wire.CLOSE_PROTOCOL, message=b"frames are binary")
                return
            else:
                return
            if protocol.writing_paused and not await self.taken():
                return

    async def taken(self) -> bool:
        """Whether the client took, in time, what is on its way to it; else it is cut off. Meanwhile nothing is read from it."""
        if not self._request.protocol.writing_paused or await self._drained():
            return True
        self._transport.abort()
        return False

    async def _drained(self) -> bool:
        if self._transport.get_write_buffer_size() < UNSENT_HIGH_BYTES:
            return True
        # Time 0: two watches wait for the connection; aiohttp has one waiter for both, and for `run`. Time 1: the client wants no
        # more of the first, whose task is cancelled. If that cancelled the waiter, the second and `run` would be cancelled with it.
        if self._draining is None or self._draining.done():
            loop = asyncio.get_running_loop()
            self._draining = loop.create_task(self._drain(), name="stream: drain")
        patience_seconds = self._shared.patience.slow_reader_seconds
        done, _ = await asyncio.wait({self._draining}, timeout=patience_seconds)
        return bool(done)

    async def _drain(self) -> None:
        with contextlib.suppress(ConnectionError):  # it is over: `run` hears of that
            await self._request.writer.drain()

    def _take(self, data: bytes, machine: Machine) -> bool:
        """One frame. False: it could not be read, and the connection is being closed."""
        try:
            entries = frames.decode_frame(data)
        except frames.Unreadable:
            self._close(stream_wire.CLOSE_PROTOCOL, b"a frame is a msgpack array of entries")
            return False
        if len(entries) > stream_wire.FRAME_OPERATIONS_MAX:
            self._close(stream_wire.CLOSE_TOO_BIG, b"too many operations in one frame")
            return False
        began = self._shared.calls.metrics.now()
        submissions: list[_Call] = []
        room = stream_wire.WINDOW - len(self._open)
        for entry in entries:
            operation = self._unusual(entry, machine, has_room=len(submissions) < room)
            if operation is None:
                continue
            # As by `Submission(operation)`, but without a call of Python for each operation.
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
        """What the node is to be asked for this entry; None: it has been dealt with here."""
        if isinstance(entry, frames.Wrong):
            self._turn_down(entry.call, entry.problem)
            return None
        try:
            if isinstance(entry, frames.Watching):
                self._watch(entry)
            elif has_room:
                return self._operation_of(entry, machine)
            else:
                detail = "the window of this connection is used up"
                self.refuse(entry.call, Problem(Code.OVERLOADED, detail))
        except Problem as problem:
            self._turn_down(entry.call, problem)
        return None

    def _operation_of(self, entry: frames.AnyOperation, machine: Machine) -> Operation:
        """Everything that has to be asked about an operation before the node is: here, and nowhere else. Raises `Problem`.

        Who asks is whoever opened the connection.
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

    # -- answers -----------------------------------------------------------------------------------------------------------

    def failed(self, call: _Call, outcome: Outcome | Unknown) -> None:
        """One that is no success: what the caller is told instead."""
        self._open.discard(call)
        metrics = self._shared.calls.metrics
        problem = self._shared.calls.problem_of(self._identity, outcome)
        self.refuse(call.number, problem)
        if type(call.operation) is Acquire:
            metrics.observe_acquire(problem.code.value, metrics.now() - call.began)
        elif type(call.operation) is RenewSession:
            metrics.observe_renewal(metrics.now() - call.began, problem.status)

    def _tell_successes(self) -> None:
        """All that have come since the last time, at a stroke."""
        calls, self.succeeded = self.succeeded, []
        self._open.difference_update(calls)
        self._answers += frames.answers(calls)
        metrics = self._shared.calls.metrics
        now, began, count = metrics.now(), 0.0, 0
        for call in calls:  # those of one frame began together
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
        """An entry that is wrong. One with the number of a watch ends the watch: its client would take the refusal for that."""
        if (known := self._watches.get(call)) is not None:
            known[1].cancel()
        self.refuse(call, problem)

    def refuse(self, call: int, problem: Problem) -> None:
        self._shared.calls.metrics.count_rejected(problem.code.value, problem.limit)
        self.say(frames.refused(call, problem))

    def say(self, entry: Sequence[Any]) -> None:
        if self.succeeded:
            self._tell_successes()
        elif not self._answers:
            self.begin_answers()
        self._answers.append(entry)

    def begin_answers(self) -> None:
        self._shared.answering.add(self)
        self._loop.call_soon(self.flush)

    def flush(self) -> None:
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
        # A frame of a server needs no mask and no compression, so it is its length and its bytes. aiohttp's `send_bytes` does the
        # same through a coroutine, for which every frame would need a task.
        payload = frames.encode_frame(answers)
        transport.write(_head(len(payload)) + payload)

    # -- watches -----------------------------------------------------------------------------------------------------------

    def _watch(self, entry: frames.AnyWatch) -> None:
        """Raises `Problem`. What the caller may not read is not told, as by the plain call."""
        known = self._watches.get(entry.call)
        if isinstance(entry, frames.WatchEntry):
            if known is not None:
                raise bad_request("call", "is that of another watch")
            if len(self._watches) >= stream_wire.WATCHES_MAX:
                detail = f"a connection has at most {stream_wire.WATCHES_MAX} watches"
                raise Problem(Code.LIMIT_REACHED, detail, limit="stream_watches")
            prefixes = readable(self._identity, fields.prefix(entry.prefix))
            shared = self._shared
            heartbeat_seconds = shared.patience.heartbeat_seconds
            watch = Watch(shared.calls, shared.watchers, self, entry, prefixes, heartbeat_seconds)
            task = asyncio.get_running_loop().create_task(watch.run(), name="stream: watch")
            self._watches[entry.call] = watch, task
            task.add_done_callback(partial(self._watch_ended, entry.call))
        elif isinstance(entry, frames.MoreEntry):
            if known is not None:  # else it is over, which its client is about to hear
                known[0].more(entry.count)
        else:
            if known is not None:
                known[1].cancel()
            self.say((stream_wire.UNWATCH, entry.call))

    def _watch_ended(self, call: int, _: asyncio.Task[None]) -> None:
        self._shared.watchers.leave()
        self._watches.pop(call, None)

    # -- what nobody has asked for -----------------------------------------------------------------------------------------

    def tell_nodes(self) -> None:
        """Which node leads, if it is another one: what is asked there goes one way less. And all nodes, if they have changed."""
        status = self._shared.calls.node.status()
        if (members := frames.members(status)) is not None:
            self.say(members)
        if (leader := frames.leader(status)) is not None:
            self.say(leader)

    def tell_losses(self, machine: Machine) -> int:
        """Sessions of this connection that have ended, and holds of them that an operator ended. How many it has looked at."""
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

    # -- the end -----------------------------------------------------------------------------------------------------------

    async def go_away(self) -> None:
        """The node stops. What is answered until then has been sent."""
        self.flush()
        await self._socket.close(code=stream_wire.CLOSE_GOING_AWAY, message=b"the node is stopping")

    def _close(self, code: int, why: bytes) -> None:
        self.flush()
        payload = code.to_bytes(2, "big") + why
        self._transport.write(b"\x88" + bytes([len(payload)]) + payload)
        self._transport.close()

    def end(self) -> None:
        """The connection is gone. Its waiters may be asked for again, here or elsewhere, and keep their places until then."""
        if self.succeeded:
            self._tell_successes()
        self._is_ended = True
        self._answers.clear()
        for _, task in self._watches.values():
            task.cancel()
        if self._open:
            asyncio.get_running_loop().call_later(RESUME_SECONDS, self._abandon)

    def _abandon(self) -> None:
        # Whoever was asked for again is attached elsewhere, and was answered here as superseded.
        for call in list(self._open):
            self._shared.calls.node.abandon(call)
        self._open.clear()


def _head(length: int) -> bytes:
    """The head of one unmasked binary WebSocket frame (RFC 6455, 5.2)."""
    if length < 126:
        return bytes((0x82, length))
    if length < 65_536:
        return b"\x82\x7e" + length.to_bytes(2, "big")
    return b"\x82\x7f" + length.to_bytes(8, "big")
