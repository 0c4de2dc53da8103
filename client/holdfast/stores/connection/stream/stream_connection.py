"""One WebSocket connection to a node, which batches requests into frames and routes responses to their callers.

* A request has a future, but no task or timer. One timer handles all deadlines.
* The node sets the window, the number of requests that may be in flight. Further requests wait here.
* Watch events go to the listener of their watch. Sessions and retries are handled elsewhere.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import weakref
from collections import deque
from socket import SHUT_RDWR
from typing import TYPE_CHECKING, Final, Protocol

import aiohttp
import msgspec

from holdfast import wire
from holdfast.protocol import stream_entries, stream_wire
from holdfast.protocol.requests import Request
from holdfast.protocol.stream_entries import (
    ProblemEntry,
    RenewSessionEntry,
    ShortAcquireEntry,
    UnwatchEntry,
)
from holdfast.stores.connection.hedging import HEDGE_DELAY_SECONDS
from holdfast.stores.connection.stream.outbox import Outbox, pack_array
from holdfast.stores.connection.stream.pending_call import PendingCall
from holdfast.stores.connection.stream.stream_frames import UnreadableEntry, decode_frame
from holdfast.stores.connection.transport import FailedTry, NoResponse, NotSent, Response

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.runtime.clock import Clock
    from holdfast.stores.connection.stream.stream_frames import Entry


WINDOW_RESERVE: Final = 64
"""The window slots that acquires may not use, so that waiting acquires never block a renewal or release."""

TIMER_INTERVAL_SECONDS_MIN: Final = 0.01
"""The shortest time between two checks of the deadlines, because each check visits all pending calls."""

CANCELLED_REASON: Final = "its tasks were cancelled"
"""The close reason when the connection's tasks are cancelled, as at the end of `asyncio.run`.

Blocks that unwind afterwards release their locks over a new connection.
"""


class WatchListener(Protocol):
    """The receiver of one watch's messages on a stream connection."""

    def on_message(self, entry: Entry | None) -> None:
        """Handle a message for this watch, or None when the connection has closed."""


class StreamConnection:
    """A multiplexed WebSocket connection to one node. It calls `on_closed` once when it ends."""

    def __init__(
        self,
        socket: aiohttp.ClientWebSocketResponse,
        *,
        endpoint: str,
        clock: Clock,
        on_session_push: Callable[[str, tuple[int, ...] | None], None],
        on_leader: Callable[[str], None],
        on_members: Callable[[str, list[str]], None],
    ) -> None:
        """Wrap an open socket. The callbacks receive session notifications, the leader's address and the member list."""
        self.on_closed: Callable[[], None] = lambda: None
        self.is_closed: bool = False
        self.is_node_stopping: bool = False
        """Whether the node has closed the connection because it is about to stop."""
        self._socket = socket
        self._tls_socket = (
            socket.get_extra_info("socket") if endpoint.startswith("https:") else None
        )
        self.endpoint: Final = endpoint
        self._clock = clock
        self._on_session_push = on_session_push
        self._on_leader = on_leader
        self._on_members = on_members
        self.node: str = ""
        """The name of the node at the other end."""
        self.members: list[str] = []
        """The URLs of the cluster's nodes when the stream was opened, if the node has named them."""
        self.named_leader: str = ""
        """The name of the leader that the node has last reported. The leader itself reports none."""
        self._is_retired = False
        self.loop: asyncio.AbstractEventLoop = asyncio.get_running_loop()
        self._pack: Callable[[Entry], bytes] = msgspec.msgpack.Encoder().encode
        self._numbers = itertools.count(1)
        self._pending: dict[int, PendingCall] = {}
        self._outbox = Outbox(self._pending, self._refuse_oversized)
        self._waiting = self._outbox.waiting
        self._listeners: dict[int, weakref.ref[WatchListener] | None] = {}
        """The watch listeners by watch number; None for a cancelled watch until the node confirms its end."""
        self._watch_messages: list[bytes] = []
        """The encoded watch control messages that are still unsent."""
        self.heartbeat_ms: float = math.inf
        """The period of the node's watch heartbeats."""
        self._slot_waiters: deque[asyncio.Future[None]] = deque()
        self._window = 1
        self._pending_max = 0
        """The number of pending calls at which an acquire must wait for a window slot; 0 once closed."""
        self._is_scheduled = False
        self._writer_wakeup: asyncio.Future[None] = self.loop.create_future()
        """The future that wakes the writer task. An `asyncio.Event` would cost five calls and a system call a frame."""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf
        self._last_received_at = self._last_success_at = clock.now()
        self._on_recovered: Callable[[], bool] | None = None
        self._recovers_by_any_frame = False
        self._next_frame: asyncio.Future[None] | None = None
        """The future that the next received frame resolves, while a probe waits for one."""
        self._tasks: list[asyncio.Task[None]] = []

    @property
    def peer_address(self) -> tuple[str, int]:
        """The IP address and port of the other end; raises `ConnectionError` if the connection has closed."""
        if (address := self._socket.get_extra_info("peername")) is None:
            raise ConnectionError(f"the stream to {self.endpoint} was closed")
        return address[0], address[1]

    async def start(self) -> None:
        """Read the node's hello message and start the connection's tasks; may raise `NoResponse` or `ValueError`."""
        socket = self._socket
        try:
            message = await socket.receive()
            if message.type is not aiohttp.WSMsgType.BINARY:
                raise NoResponse("the stream closed before the node's hello message")
            self._handle_hello(message.data)
            self._tasks = [
                self.loop.create_task(self._read_frames(), name="holdfast: stream, reading"),
                self.loop.create_task(self._write_frames(), name="holdfast: stream, writing"),
            ]
            # The reader closes the socket, but not if it is cancelled before its first step. Until then, this call must.
            await asyncio.sleep(0)
        except BaseException:
            self._close_and_fail_pending("its opening has failed")
            await socket.close()
            raise

    async def request(self, entry: Entry, request: Request, seconds: float) -> Response:
        """Send a request's entry and return its response within `seconds`, waiting for a window slot if necessary.

        Raises `NotSent` or `NoResponse`. Values that MessagePack cannot encode raise `ValueError`, `TypeError` or
        `OverflowError`.
        """
        if len(self._pending) >= self._pending_max:
            give_up_at = self._clock.now() + seconds
            await self._wait_for_slot(entry, seconds)
            seconds = max(0.0, give_up_at - self._clock.now())
        sent = self.try_queue_request(entry, seconds, has_slot=True)
        if sent is None:
            raise NotSent(f"the stream to {self.endpoint} was closed")
        outcome = await sent.wait_for_outcome(request)
        if isinstance(outcome, FailedTry):
            raise outcome.error
        return outcome

    def try_queue_request(
        self, entry: Entry, seconds: float, *, has_slot: bool = False
    ) -> PendingCall | None:
        """Queue a request without waiting; return None if the window is full or the connection is closed.

        `has_slot` means that the caller has already waited for a window slot. Otherwise the call is one of the fast path,
        and its caller is woken after the hedge delay if there is no response.
        """
        pending = self._pending
        if len(pending) >= self._pending_max and (self.is_closed or not has_slot):
            return None
        sent_at = self._clock.now()
        entry.call = number = next(self._numbers)
        # Encode each request separately, so that an encoding error affects only its own caller.
        self._waiting[number] = self._pack(entry)
        give_up_at = due_at = sent_at + seconds
        if not has_slot and seconds > HEDGE_DELAY_SECONDS:
            due_at = sent_at + HEDGE_DELAY_SECONDS
        sent = pending[number] = PendingCall(
            self, number, sent_at, due_at, give_up_at, self.loop.create_future()
        )
        if isinstance(entry, ShortAcquireEntry):
            if entry.wait_ms:
                sent.is_wait = True
                self._outbox.waits.add(number)
        elif type(entry) is RenewSessionEntry:
            self._outbox.renewals.add(number)
        if not self._is_scheduled:
            # The writer runs two loop iterations later, so that an acquire and a release from the next iteration share a frame.
            self._is_scheduled = True
            self.loop.call_soon(self._wake_writer)
        if due_at < self._timer_at:
            self._schedule_call_timeout(due_at)
        return sent

    def abandon_call(self, sent: PendingCall) -> None:
        """Abandon a pending call and free its window slot."""
        self._pending.pop(sent.number, None)
        self._outbox.remove_if_unsent(sent.number)
        self._on_calls_finished()

    def _on_calls_finished(self) -> None:
        if self._waiting:
            self._wake_writer()
        if self._slot_waiters:
            self._wake_slot_waiters()
        if self._is_retired:
            self.close_when_idle()

    def close_when_idle(self) -> None:
        """Close the connection as soon as all pending calls have their responses."""
        self._is_retired = True
        if not self._pending:
            self._close_and_fail_pending("the client switched to another endpoint")

    async def aclose(self) -> None:
        """Close the connection and wait for its tasks to finish."""
        self._close_and_fail_pending("the client was closed")
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._tls_socket is not None:
            # Do not wait for the node's end of the TLS shutdown: the event loop may close first, and leak the socket.
            with contextlib.suppress(OSError, TypeError):  # closed already, or one of uvloop
                self._tls_socket.shutdown(SHUT_RDWR)

    # -- liveness

    async def probe(self, seconds: float) -> bool:
        """Return whether the node sends anything within `seconds`. The probe is a request to cancel a nonexistent watch."""
        if self._next_frame is None:
            self._next_frame = self.loop.create_future()
        next_frame = self._next_frame
        self._send_probe()
        await asyncio.wait({next_frame}, timeout=seconds)
        return next_frame.done()

    def _send_probe(self) -> None:
        self.send_watch_message(UnwatchEntry(next(self._numbers)))

    def has_received_since(self, since: float) -> bool:
        """Return whether the connection was opened, or delivered anything at all, after the given time."""
        return self._last_received_at > since

    def has_succeeded_since(self, since: float) -> bool:
        """Return whether the connection was opened, or delivered a successful response, after the given time."""
        return self._last_success_at > since

    def retire_unless_it_recovers(
        self, on_recovered: Callable[[], bool], *, by_any_frame: bool
    ) -> None:
        """Close the connection when idle, unless a response succeeds first and `on_recovered` takes it back into use.

        With `by_any_frame`, the node is probed, and any frame counts as a recovery. Waiting acquires fail at once, because no
        probe would watch over them here. They keep their places when resent.
        """
        self._on_recovered, self._recovers_by_any_frame = on_recovered, by_any_frame
        if by_any_frame:
            self._send_probe()
        for each in self._pending.values():
            if each.is_wait:
                each.fail_with_no_response(f"{self.endpoint} stopped responding")
        self.close_when_idle()

    # -- watches

    @property
    def can_watch(self) -> bool:
        """Whether the connection can carry another watch."""
        return len(self._listeners) < stream_wire.WATCHES_MAX

    @property
    def has_watches(self) -> bool:
        """Whether the connection carries at least one watch."""
        return bool(self._listeners)

    def add_watch(self, listener: WatchListener) -> int:
        """Register a watch listener and return its watch number; raise `NotSent` if the connection is closed.

        The reference is weak. If the listener is garbage-collected, its next message cancels the watch.
        """
        if self.is_closed:
            raise NotSent(f"the stream to {self.endpoint} was closed")
        number = next(self._numbers)
        self._listeners[number] = weakref.ref(listener)
        return number

    def cancel_watch(self, number: int) -> None:
        """Cancel a watch and unregister its listener. Repeated calls do nothing."""
        if self._listeners.get(number) is not None:
            self._listeners[number] = None
            self.send_watch_message(UnwatchEntry(number))

    def send_watch_message(self, entry: Entry) -> None:
        """Queue a watch control message, which bypasses the request window."""
        self._watch_messages.append(self._pack(entry))
        self._wake_writer()

    def close_if_silent_since(self, since: float) -> None:
        """Close the connection if the node has sent nothing since the given time."""
        if self._last_received_at < since:
            self._close_and_fail_pending("the node stopped responding")

    def _dispatch_watch_message(self, entry: Entry) -> None:
        """Deliver a message to its watch listener. Responses to abandoned calls also end here, and are dropped."""
        number = entry.call
        reference = self._listeners.get(number)
        if reference is not None and (listener := reference()) is not None:
            listener.on_message(entry)
        else:
            self.cancel_watch(number)
        if type(entry) in (stream_entries.WatchEndedEntry, ProblemEntry):
            self._listeners.pop(number, None)

    # -- the window

    async def _wait_for_slot(self, entry: Entry, seconds: float) -> None:
        reserve = WINDOW_RESERVE if isinstance(entry, ShortAcquireEntry) else 0
        try:
            async with self._clock.timeout(seconds):
                while len(self._pending) >= max(1, self._window - reserve) and not self.is_closed:
                    slot = self.loop.create_future()
                    self._slot_waiters.append(slot)
                    try:
                        await slot
                    finally:
                        if slot in self._slot_waiters:
                            self._slot_waiters.remove(slot)
        except TimeoutError as error:
            raise NotSent(
                f"too many requests are pending at {self.endpoint}; reduce concurrency"
            ) from error

    def _wake_slot_waiters(self) -> None:
        """Wake all callers that wait for a window slot; each rechecks the limit for its kind of request."""
        slot, self._slot_waiters = self._slot_waiters, deque()
        for each in slot:
            if not each.done():
                each.set_result(None)

    # -- sending

    async def _write_frames(self) -> None:
        socket = self._socket
        try:
            while True:
                await self._writer_wakeup
                self._writer_wakeup = self.loop.create_future()
                self._is_scheduled = False
                if self._watch_messages:
                    messages, self._watch_messages = self._watch_messages, []
                    await socket.send_bytes(pack_array(messages))
                while frame := self._outbox.next_frame():
                    await socket.send_bytes(frame)
        except (aiohttp.ClientError, OSError) as error:
            self._close_and_fail_pending(f"{type(error).__name__}: {error}")
        except asyncio.CancelledError:
            self._close_and_fail_pending(CANCELLED_REASON)
            raise

    def _wake_writer(self) -> None:
        if not self._writer_wakeup.done():
            self._writer_wakeup.set_result(None)

    def _refuse_oversized(self, number: int, detail: str) -> None:
        """Fail an oversized request locally with `too_large`, as the node would over HTTP."""
        pending = self._pending.pop(number, None)
        if pending is not None and not pending.future.done():
            code = wire.Code.TOO_LARGE
            problem = {"code": code.value, "status": wire.HTTP_STATUS[code], "detail": detail}
            pending.future.set_result(ProblemEntry(number, wire.HTTP_STATUS[code], problem))
        self.loop.call_soon(self._on_calls_finished)

    # -- receiving

    async def _read_frames(self) -> None:
        socket = self._socket
        try:
            while True:
                message = await socket.receive()
                if message.type is not aiohttp.WSMsgType.BINARY:
                    self.is_node_stopping = message.data == stream_wire.CLOSE_GOING_AWAY
                    self._close_and_fail_pending("the node closed the connection")
                    return
                self._handle_frame(message.data)
                if self.is_closed:
                    return
                # Let the woken callers run before reading the next frame, which may already be buffered.
                await asyncio.sleep(0)
        except (aiohttp.ClientError, OSError, ValueError, LookupError, TypeError) as error:
            self._close_and_fail_pending(f"{type(error).__name__}: {error}")
        except asyncio.CancelledError:
            self._close_and_fail_pending(CANCELLED_REASON)
            raise
        finally:
            await socket.close()

    def _handle_hello(self, data: bytes) -> None:
        hello, *pushed = decode_frame(data)
        if type(hello) is not stream_entries.HelloEntry:
            raise ValueError("the node's first message is not a valid stream hello")
        greeting = hello.greeting
        if (version := greeting.version) != stream_wire.STREAM_VERSION:
            raise ValueError(f"the node uses the unsupported stream protocol version {version!r}")
        self.node = greeting.node
        self.members = greeting.members
        self._window = greeting.window
        self._pending_max = max(1, self._window - WINDOW_RESERVE)
        self._outbox.operations_max = greeting.frame_operations_max
        self._outbox.bytes_max = greeting.frame_bytes_max
        self.heartbeat_ms = greeting.heartbeat_ms
        for entry in pushed:
            self._handle_push(entry)

    def _handle_frame(self, data: bytes) -> None:
        self._last_received_at = now = self._clock.now()
        pending = self._pending
        for entry in decode_frame(data):
            sent = pending.pop(entry.call, None)
            if sent is None:
                self._handle_push(entry)
            elif not sent.future.done():
                sent.future.set_result(entry)
                if type(entry) is not ProblemEntry:
                    self._last_success_at = now
        if self._next_frame is not None:
            self._next_frame.set_result(None)
            self._next_frame = None
        if self._on_recovered is not None and (
            self._recovers_by_any_frame or self._last_success_at == now
        ):
            self._is_retired, self._on_recovered = not self._on_recovered(), None
        self._on_calls_finished()

    def _handle_push(self, entry: Entry) -> None:
        """Handle a pushed notification or watch message, ignoring kinds that only newer clients know."""
        if type(entry) is UnreadableEntry and entry.is_known_kind:
            raise ValueError(f"the node sent a malformed entry: {entry.reason}")
        if entry.call != 0:
            self._dispatch_watch_message(entry)
        elif type(entry) is stream_entries.SessionEndedEntry:
            self._on_session_push(entry.session, None)
        elif type(entry) is stream_entries.HoldsForcedEntry:
            self._on_session_push(entry.session, entry.tokens)
        elif type(entry) is stream_entries.LeaderEntry:
            self.named_leader = entry.node
            self._on_leader(entry.address)
        elif type(entry) is stream_entries.MembersEntry:
            self._on_members(self.endpoint, entry.addresses)

    # -- deadlines and the end

    def _schedule_call_timeout(self, instant: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = instant
        # The loop's own clock bounds one try well enough, as in `BootClock.timeout`.
        self._timer = self.loop.call_later(
            max(0.0, instant - self._clock.now()), self._expire_overdue_calls
        )

    def _expire_overdue_calls(self) -> None:
        """Wake the callers of slow requests and fail timed-out ones. Disconnect if the node sent nothing during a whole timeout.

        An acquire that is queued for a lock never causes a disconnect, because a healthy node also leaves it unanswered.
        """
        self._timer, self._timer_at = None, math.inf
        now = self._clock.now()
        is_silent = False
        for each in [each for each in self._pending.values() if each.due_at <= now]:
            if now < each.give_up_at and not each.future.done():
                each.future.set_result(None)
                each.future, each.due_at = self.loop.create_future(), each.give_up_at
                continue
            del self._pending[each.number]
            is_unsent = self._outbox.remove_if_unsent(each.number)
            if each.future.done():
                continue
            is_silent |= self._last_received_at < each.sent_at and not each.is_wait
            seconds = each.give_up_at - each.sent_at
            text = f"{self.endpoint} did not respond within {seconds:.3g} s"
            each.future.set_result(NotSent(text) if is_unsent else NoResponse(text))
        if is_silent:
            self._close_and_fail_pending("the node stopped responding")
            return
        left = [each.due_at for each in self._pending.values() if not each.future.done()]
        if left:
            self._schedule_call_timeout(max(min(left), now + TIMER_INTERVAL_SECONDS_MIN))

    def _close_and_fail_pending(self, reason: str) -> None:
        """Mark the connection as closed, and fail all pending calls and watches."""
        if self.is_closed:
            return
        self.is_closed = True
        self._pending_max = 0
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None  # it has a copy of the context of a request
        text = f"the stream to {self.endpoint} ended: {reason}"
        for number, each in self._pending.items():
            if not each.future.done():
                is_unsent = self._outbox.remove_if_unsent(number)
                each.future.set_result(NotSent(text) if is_unsent else NoResponse(text))
        for reference in self._listeners.values():
            if reference is not None and (listener := reference()) is not None:
                listener.on_message(None)
        self._wake_slot_waiters()
        for task in self._tasks:
            if task is not asyncio.current_task():
                task.cancel()
        self.on_closed()
