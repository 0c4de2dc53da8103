"""One WebSocket connection to a node, which batches requests into frames and routes responses to their callers.

* A request has a future, but no task or timer. One timer handles all deadlines.
* The node sets the window, the number of requests that may be in flight. Further requests wait here.
* Watch events go to the listener of their watch. Sessions and retries are handled elsewhere.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
import weakref
from collections import deque
from typing import TYPE_CHECKING, Final, Protocol

import aiohttp
import msgpack
import msgspec

from holdfast import wire
from holdfast.connection.attempts import Answer, NoAnswer, NotSent, Silence, Unanswered
from holdfast.connection.http import ANSWER_BYTES_MAX
from holdfast.connection.outbox import Outbox, array_of
from holdfast.connection.pending_call import Sent
from holdfast.protocol import stream_wire
from holdfast.protocol.requests import Request
from holdfast.protocol.stream_wire import ACQUIRE, RENEW

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from holdfast.connection.stream_frames import Entry
    from holdfast.runtime.clock import Clock

log: logging.Logger = logging.getLogger("holdfast")

WINDOW_RESERVE: Final = 64
"""The window slots that acquires may not use, so that waiting acquires never block a renewal or release."""

CLOSE_SECONDS: Final = 1.0
"""The timeout of the WebSocket close handshake, which a frozen node never completes."""

CANCELLED: Final = "its tasks were cancelled"
"""The close reason when the connection's tasks are cancelled, as at the end of `asyncio.run`.

Blocks that unwind afterwards release their locks over a new connection.
"""


class Listener(Protocol):
    """The receiver of one watch's messages on a stream connection."""

    def hear(self, entry: Entry | None) -> None:
        """Handle a message for this watch, or None when the connection has closed."""


class StreamConnection:
    """A multiplexed WebSocket connection to one node, created by `open`. It calls `on_closed` once when it ends."""

    def __init__(
        self,
        socket: aiohttp.ClientWebSocketResponse,
        *,
        endpoint: str,
        clock: Clock,
        pushed: Callable[[str, tuple[int, ...] | None], None],
        led_from: Callable[[str], None],
        members_at: Callable[[str, list[str]], None],
    ) -> None:
        """Wrap an open socket. The callbacks receive session notifications, the leader's address and the member list."""
        self.on_closed: Callable[[], None] = lambda: None
        self.is_closed: bool = False
        self._socket = socket
        self.endpoint: Final = endpoint
        self._clock = clock
        self._pushed = pushed
        self._led_from = led_from
        self._members_at = members_at
        self._is_retired = False
        self.loop: asyncio.AbstractEventLoop = asyncio.get_running_loop()
        self._pack: Callable[[Entry], bytes] = msgspec.msgpack.Encoder().encode
        self._numbers = itertools.count(1)
        self._asked: dict[int, Sent] = {}
        self._outbox = Outbox(self._asked, self._refuse)
        self._waiting = self._outbox.waiting
        self._listeners: dict[int, weakref.ref[Listener] | None] = {}
        """The watch listeners by watch number; None for a cancelled watch until the node confirms its end."""
        self._said: list[bytes] = []
        """The encoded watch control messages that are still unsent."""
        self._tells_quiet = False
        self._room: deque[asyncio.Future[None]] = deque()
        self._window = 1
        self._asked_max = 0
        """The number of pending calls at which an acquire must wait for a window slot; 0 once closed."""
        self._is_scheduled = False
        self._woken: asyncio.Future[None] = self.loop.create_future()
        """The future that wakes the writer task. An `asyncio.Event` would cost five calls and a system call a frame."""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf
        self._heard_at = clock.now()
        self._tasks: list[asyncio.Task[None]] = []

    @classmethod
    async def open(
        cls,
        session: aiohttp.ClientSession,
        url: str,
        *,
        endpoint: str,
        headers: Mapping[str, str],
        clock: Clock,
        pushed: Callable[[str, tuple[int, ...] | None], None],
        led_from: Callable[[str], None],
        members_at: Callable[[str, list[str]], None],
    ) -> StreamConnection:
        """Connect and read the node's hello message; raise an aiohttp error, `NoResponse` or `ValueError` on failure."""
        socket = await session.ws_connect(
            url,
            headers=headers,
            max_msg_size=ANSWER_BYTES_MAX,
            timeout=aiohttp.ClientWSTimeout(ws_close=CLOSE_SECONDS),
        )
        connection = cls(
            socket,
            endpoint=endpoint,
            clock=clock,
            pushed=pushed,
            led_from=led_from,
            members_at=members_at,
        )
        try:
            message = await socket.receive()
            if message.type is not aiohttp.WSMsgType.BINARY:
                raise NoAnswer("the stream closed before the node's hello message")
            connection._greeted(message.data)
        except BaseException:
            await socket.close()
            raise
        loop = asyncio.get_running_loop()
        connection._tasks = [
            loop.create_task(connection._read(), name="holdfast: stream, reading"),
            loop.create_task(connection._write(), name="holdfast: stream, writing"),
        ]
        return connection

    async def ask(self, entry: Entry, request: Request, seconds: float) -> Answer:
        """Send a request's entry and return its response within `seconds`, waiting for a window slot if necessary.

        Raises `NotSent` or `NoResponse`. Values that MessagePack cannot encode raise `ValueError`, `TypeError` or
        `OverflowError`.
        """
        if len(self._asked) >= self._asked_max:
            give_up_at = self._clock.now() + seconds
            await self._until_there_is_room(entry, seconds)
            seconds = max(0.0, give_up_at - self._clock.now())
        sent = self.send(entry, seconds, has_place=True)
        if sent is None:
            raise NotSent(f"the stream to {self.endpoint} was closed")
        try:
            result = await sent.future
        except BaseException:
            sent.forget()
            raise
        outcome = sent.outcome(result, request)
        if isinstance(outcome, Unanswered):
            raise outcome.error
        return outcome

    def send(self, entry: Entry, seconds: float, *, has_place: bool = False) -> Sent | None:
        """Queue a request without waiting; return None if the window is full or the connection is closed.

        `has_slot` means that the caller has already waited for a window slot.
        """
        asked = self._asked
        if len(asked) >= self._asked_max and (self.is_closed or not has_place):
            return None
        asked_at = self._clock.now()
        entry[1] = number = next(self._numbers)
        # Encode each request separately, so that an encoding error affects only its own caller.
        self._waiting[number] = self._pack(entry)
        give_up_at = asked_at + seconds
        sent = asked[number] = Sent(self, number, asked_at, give_up_at, self.loop.create_future())
        kind = entry[0]
        if kind == ACQUIRE:
            if entry[5]:
                sent.is_wait = True
                self._outbox.waits.add(number)
        elif kind == RENEW:
            self._outbox.renewals.add(number)
        if not self._is_scheduled:
            # The writer runs two loop iterations later, so that an acquire and a release from the next iteration share a frame.
            self._is_scheduled = True
            self.loop.call_soon(self._wake)
        if give_up_at < self._timer_at:
            self._look_at(give_up_at)
        return sent

    def forget(self, sent: Sent) -> None:
        """Abandon a pending call and free its window slot."""
        self._asked.pop(sent.number, None)
        self._outbox.withdraw(sent.number)
        self._fewer_asked()

    def _fewer_asked(self) -> None:
        if self._waiting:
            self._wake()
        if self._room:
            self._make_room()
        if self._is_retired:
            self.retire()

    def retire(self) -> None:
        """Close the connection as soon as all pending calls have their responses."""
        self._is_retired = True
        if not self._asked:
            self._lose("the client switched to another endpoint")

    async def aclose(self) -> None:
        """Close the connection and wait for its tasks to finish."""
        self._lose("the client was closed")
        await asyncio.gather(*self._tasks, return_exceptions=True)

    # -- watches

    @property
    def may_watch(self) -> bool:
        """Whether the connection can carry another watch. Older nodes cannot, because they send no watch heartbeats."""
        return self._tells_quiet and len(self._listeners) < stream_wire.WATCHES_MAX

    @property
    def is_watched(self) -> bool:
        """Whether the connection carries at least one watch."""
        return bool(self._listeners)

    def listen(self, listener: Listener) -> int:
        """Register a watch listener and return its watch number; raise `NotSent` if the connection is closed.

        The reference is weak. If the listener is garbage-collected, its next message cancels the watch.
        """
        if self.is_closed:
            raise NotSent(f"the stream to {self.endpoint} was closed")
        number = next(self._numbers)
        self._listeners[number] = weakref.ref(listener)
        return number

    def listen_no_more(self, number: int) -> None:
        """Cancel a watch and unregister its listener. Repeated calls do nothing."""
        if self._listeners.get(number) is not None:
            self._listeners[number] = None
            self.say([stream_wire.UNWATCH, number])

    def say(self, entry: Entry) -> None:
        """Queue a watch control message, which bypasses the request window."""
        self._said.append(self._pack(entry))
        self._wake()

    def waited_in_vain(self, since: float) -> None:
        """Close the connection if the node has sent nothing since the given time."""
        if self._heard_at < since:
            self._lose("the node stopped responding")

    def _hear_of_watch(self, entry: Entry) -> None:
        """Deliver a message to its watch listener. Responses to abandoned calls also end here, and are dropped."""
        kind, number = entry[:2]
        known = self._listeners.get(number)
        if known is not None and (listener := known()) is not None:
            listener.hear(entry)
        else:
            self.listen_no_more(number)
        if kind in (stream_wire.UNWATCH, stream_wire.REFUSED):
            self._listeners.pop(number, None)

    # -- the window

    async def _until_there_is_room(self, entry: Entry, seconds: float) -> None:
        reserve = WINDOW_RESERVE if entry[0] == stream_wire.ACQUIRE else 0
        try:
            async with self._clock.timeout(seconds):
                while len(self._asked) >= max(1, self._window - reserve) and not self.is_closed:
                    room = self.loop.create_future()
                    self._room.append(room)
                    try:
                        await room
                    finally:
                        if room in self._room:
                            self._room.remove(room)
        except TimeoutError as error:
            raise NotSent(
                f"too many requests are pending at {self.endpoint}; reduce concurrency"
            ) from error

    def _make_room(self) -> None:
        """Wake all callers that wait for a window slot; each rechecks the limit for its kind of request."""
        room, self._room = self._room, deque()
        for each in room:
            if not each.done():
                each.set_result(None)

    # -- sending

    async def _write(self) -> None:
        socket = self._socket
        try:
            while True:
                await self._woken
                self._woken = self.loop.create_future()
                self._is_scheduled = False
                if self._said:
                    said, self._said = self._said, []
                    await socket.send_bytes(array_of(said))
                while frame := self._outbox.next_frame():
                    await socket.send_bytes(frame)
        except (aiohttp.ClientError, OSError) as error:
            self._lose(f"{type(error).__name__}: {error}")
        except asyncio.CancelledError:
            self._lose(CANCELLED)
            raise

    def _wake(self) -> None:
        if not self._woken.done():
            self._woken.set_result(None)

    def _refuse(self, number: int, detail: str) -> None:
        """Fail an oversized request locally with `too_large`, as the node would over HTTP."""
        asked = self._asked.pop(number, None)
        if asked is not None and not asked.future.done():
            code = wire.Code.TOO_LARGE
            problem = {"code": code.value, "status": wire.HTTP_STATUS[code], "detail": detail}
            asked.future.set_result([stream_wire.REFUSED, 0, problem["status"], problem])
        self.loop.call_soon(self._fewer_asked)

    # -- receiving

    async def _read(self) -> None:
        socket = self._socket
        try:
            while True:
                message = await socket.receive()
                if message.type is not aiohttp.WSMsgType.BINARY:
                    self._lose("the node closed the connection")
                    return
                self._take(message.data)
                if self.is_closed:
                    return
                # Let the woken callers run before reading the next frame, which may already be buffered.
                await asyncio.sleep(0)
        except (aiohttp.ClientError, OSError, ValueError, LookupError, TypeError) as error:
            self._lose(f"{type(error).__name__}: {error}")
        except asyncio.CancelledError:
            self._lose(CANCELLED)
            raise
        finally:
            await socket.close()

    def _greeted(self, data: bytes) -> None:
        try:
            entries = msgpack.unpackb(data)
            kind, _, told = entries[0]
            version = told["version"]
            self._window = int(told["window"])
            self._asked_max = max(1, self._window - WINDOW_RESERVE)
            self._outbox.operations_max = int(told["frame_operations_max"])
            self._outbox.bytes_max = int(told["frame_bytes_max"])
            self._tells_quiet = "heartbeat_ms" in told
        except (LookupError, TypeError, msgpack.UnpackException) as error:
            raise ValueError("the node's first message is not a valid stream hello") from error
        if kind != stream_wire.HELLO or version != stream_wire.STREAM_VERSION:
            raise ValueError(f"the node uses the unsupported stream protocol version {version!r}")
        for entry in entries[1:]:
            self._take_unasked(entry)

    def _take(self, data: bytes) -> None:
        self._heard_at = self._clock.now()
        asked = self._asked
        for entry in msgpack.unpackb(data):
            sent = asked.pop(entry[1], None)
            if sent is None:
                self._take_unasked(entry)
            elif not sent.future.done():
                sent.future.set_result(entry)
        self._fewer_asked()

    def _take_unasked(self, entry: Entry) -> None:
        """Handle a pushed notification or watch message, ignoring kinds that only newer clients know."""
        if entry[1] != 0:
            self._hear_of_watch(entry)
        elif entry[0] == stream_wire.ENDED:
            self._pushed(str(entry[2]), None)
        elif entry[0] == stream_wire.FORCED:
            self._pushed(str(entry[2]), tuple(map(int, entry[3])))
        elif entry[0] == stream_wire.LEADER:
            self._led_from(str(entry[3]))
        elif entry[0] == stream_wire.MEMBERS:
            self._members_at(self.endpoint, list(map(str, entry[2])))

    # -- deadlines and the end

    def _look_at(self, instant: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = instant
        # The loop's own clock bounds one attempt well enough, as in `BootClock.timeout`.
        self._timer = self.loop.call_later(max(0.0, instant - self._clock.now()), self._expire)

    def _expire(self) -> None:
        """Time out the overdue calls, and close the connection if the node has been silent since one was sent.

        A waiting acquire is no evidence of a dead node.
        """
        self._timer, self._timer_at = None, math.inf
        now = self._clock.now()
        is_silent = False
        overdue = [n for n, each in self._asked.items() if each.give_up_at <= now]
        for number in overdue:
            each = self._asked.pop(number)
            is_unsent = self._outbox.withdraw(number)
            if each.future.done():
                continue
            is_silent |= self._heard_at < each.sent_at and not each.is_wait
            seconds = each.give_up_at - each.sent_at
            text = f"{self.endpoint} did not respond within {seconds:.3g} s"
            each.future.set_result(NotSent(text) if is_unsent else Silence(text))
        if is_silent:
            self._lose("the node stopped responding")
            return
        left = [each.give_up_at for each in self._asked.values() if not each.future.done()]
        if left:
            self._look_at(min(left))

    def _lose(self, why: str) -> None:
        """Mark the connection as closed, and fail all pending calls and watches."""
        if self.is_closed:
            return
        self.is_closed = True
        self._asked_max = 0
        if self._timer is not None:
            self._timer.cancel()
        text = f"the stream to {self.endpoint} ended: {why}"
        for number, each in self._asked.items():
            if not each.future.done():
                is_unsent = self._outbox.withdraw(number)
                each.future.set_result(NotSent(text) if is_unsent else NoAnswer(text))
        for known in self._listeners.values():
            if known is not None and (listener := known()) is not None:
                listener.hear(None)
        self._make_room()
        for task in self._tasks:
            if task is not asyncio.current_task():
                task.cancel()
        self.on_closed()
