"""One connection: its requests are given to its `Client` in their order, and the answers are sent.

Rule: one request after the other. Nothing is read from the socket while more than READ_BYTES wait behind a request in progress, and
no request begins while the client does not take its answers: what a client sends without reading fills its own socket and no
memory here. A request that has begun has to come in time, and an answer has to be taken in time. Only bytes that are no request
end the connection.

There is no task for a connection. A request that begins as most do is given to `together`, which looks at those of all connections
at once; whatever is not as usual comes back.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final, cast

from holdfast.protocol.wrong_port import refusal
from holdfast_coordinator.http.server.connections import Guest
from holdfast_coordinator.redis.protocol import (
    Answer,
    Failure,
    ProtocolError,
    RequestReader,
    SpeaksHttp,
    TooLarge,
    encode,
)
from holdfast_coordinator.redis.shortcuts import BEGINNINGS, BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.table.outcomes import Outcome
    from holdfast_coordinator.node.types import Unknown
    from holdfast_coordinator.redis.connection import Client
    from holdfast_coordinator.redis.request_batcher import Call, Together
    from holdfast_coordinator.redis.view import Caller

READ_BYTES: Final = 16 * 1024

REQUESTS_PER_TURN: Final = 64
"""Of one connection, in one turn of the loop: a client may send ten thousand that are answered at once."""

REQUEST_SECONDS_MAX: Final = 10.0
"""For the rest of a request that has begun, and for a new client to say who it is."""

ANSWER_SECONDS_MAX: Final = 30.0
"""For a client to take its answers."""


class Stream(asyncio.Protocol, Guest):
    """`begin` is called when it is connected, and gives who answers. `gone` is done when the connection has ended."""

    def __init__(self, begin: Callable[[Stream], Client], together: Together) -> None:
        self._begin = begin
        self._together = together
        self._client = cast("Client", None)
        self._requests = RequestReader()
        self._is_busy = False
        """A request is in progress."""
        self._is_piled = False
        """There is more to do than to answer the request in progress: others wait, no more will come, or answers are not taken."""
        self._is_asking = False
        """It is being asked, and may be answered at once."""
        self._is_full = False
        """The client takes its answers slower than they are made."""
        self._is_paused = False
        self._is_over = False
        """The client sends no more."""
        self._caller: Caller | None = None
        """Whose ordinary requests are taken together with those of others. None: a request is in progress, or nothing is ordinary
        at the moment."""
        self.asked: tuple[Caller, bytes] | None = None
        """Such a request, until it is looked at."""
        self._late: asyncio.TimerHandle | None = None
        self._stuck: asyncio.TimerHandle | None = None
        self.gone: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.transport = cast("asyncio.Transport", None)

    # -- requests and answers ----------------------------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        caller = self._caller
        if caller is not None and len(data) <= BYTES_MAX and data.startswith(BEGINNINGS):
            self._caller, self.asked = None, (caller, data)
            self._together.ask(self)
        else:
            self._receive(data)

    def begin(self, call: Call) -> None:
        """What was `asked` is on its way to the log."""
        self.asked, self._is_busy = None, True
        self._client.run = call

    def told(self, call: Call, answer: bytes) -> None:
        """It was done."""
        self._is_busy = False
        if not self.gone.done():
            self.transport.write(answer)
        if self._is_piled:
            asyncio.get_running_loop().call_soon(self._go_on)
        else:
            self._caller = call.caller

    def refused(self, call: Call, outcome: Outcome | Unknown) -> None:
        """It was not done: see `Client.refused`."""
        self._client.refused(call, outcome)

    def look(self) -> None:
        """What was `asked` is not as usual, or more has come than that."""
        if self.asked is not None:
            data, self.asked = self.asked[1], None
            self._receive(data)

    def _look_closely(self) -> None:
        """Nothing is ordinary any more, until `_rest`."""
        self._caller = None
        self.look()

    def _receive(self, data: bytes) -> None:
        self._look_closely()
        if not (self._is_busy or self._is_full):
            request = self._requests.only(data)
            if request is not None:
                self._is_busy = self._is_asking = True
                self._client.ask(request)
                self._is_asking = False
                if self._late is not None or self._client.has_quit:
                    self._go_on()
                elif not self._is_busy:
                    self._rest()
                return
        self._requests.feed(data)
        self._go_on()

    def answered(self, answer: Answer) -> None:
        """What the client is told about the request in progress."""
        self._is_busy = False
        if not self.gone.done():
            self.transport.write(encode(answer, self._client.introduction.version))
        if self._is_asking:
            return
        if self._is_piled:
            asyncio.get_running_loop().call_soon(self._go_on)
        else:
            self._rest()

    def _rest(self) -> None:
        """Nothing is in progress, and nothing waits."""
        self._caller = None if self._is_full else self._client.ordinary

    def send(self, answer: Answer) -> None:
        """Between the answers. The event loop gathers what is written in one turn."""
        if not self.gone.done():
            self.transport.write(encode(answer, self._client.introduction.version))

    def _go_on(self) -> None:
        """Answer what has come, up to a request that takes time, or to an answer that is not taken."""
        for _ in range(REQUESTS_PER_TURN):
            if not self._takes_next():
                has_more = False
                break
        else:
            has_more = True
            asyncio.get_running_loop().call_soon(self._go_on)
        if self.gone.done():
            return
        self._is_piled = self._requests.unread_bytes > 0 or self._is_over or self._is_full
        is_waiting = self._is_busy or self._is_full
        if self._client.has_quit or (self._is_over and not (is_waiting or has_more)):
            self.transport.close()
            return
        self._read_on(is_paused=is_waiting or has_more)
        if not has_more:
            self._expect(is_waiting=is_waiting)
            if not is_waiting and self._requests.is_between_requests:
                self._rest()

    def _takes_next(self) -> bool:
        """Begin the next request, if it has come and may begin."""
        if self._is_busy or self._is_full or self._client.has_quit or self.gone.done():
            return False
        try:
            request = self._requests.next()
        except TooLarge:
            detail = "the request is larger than a request about locks can be; it was not run"
            self.send(Failure(f"ERR {detail}"))
            return True
        except SpeaksHttp:
            self.transport.write(refusal("clients of Redis"))
            self._client.has_quit = True
            return False
        except ProtocolError as error:
            self.send(Failure(f"ERR {error}"))
            self._client.has_quit = True
            return False
        if request is None:
            return False
        self._is_busy = self._is_asking = True
        self._client.ask(request)
        self._is_asking = False
        return True

    def _read_on(self, *, is_paused: bool) -> None:
        is_paused = is_paused and self._requests.unread_bytes > READ_BYTES
        if is_paused != self._is_paused:
            self._is_paused = is_paused
            if is_paused:
                self.transport.pause_reading()
            else:
                self.transport.resume_reading()

    def _expect(self, *, is_waiting: bool) -> None:
        """The rest of a request, and who the client is, have to come in time."""
        is_known = self._client.introduction.identity is not None
        if is_waiting or (is_known and self._requests.is_between_requests):
            if self._late is not None:
                self._late.cancel()
                self._late = None
        elif self._late is None:
            loop = asyncio.get_running_loop()
            self._late = loop.call_later(REQUEST_SECONDS_MAX, self.abort)

    # -- the connection ----------------------------------------------------------------------------------------------------

    def abort(self) -> None:
        """End it, whatever is in progress."""
        self.asked = None
        self._client.end()
        self.transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.was_made = True
        self.transport = cast("Any", transport)
        self._client = self._begin(self)
        self._expect(is_waiting=False)
        self._rest()

    def eof_received(self) -> bool:
        """Requests that came before are still answered, unless TLS has ended both ways."""
        self._is_over = True
        self._look_closely()
        self._client.wait_no_more()
        self._go_on()
        return self.transport.get_extra_info("sslcontext") is None

    def pause_writing(self) -> None:
        self._is_full = self._is_piled = True
        self._look_closely()
        self._stuck = asyncio.get_running_loop().call_later(ANSWER_SECONDS_MAX, self.abort)

    def resume_writing(self) -> None:
        self._is_full = False
        if self._stuck is not None:
            self._stuck.cancel()
            self._stuck = None
        self._go_on()

    def connection_lost(self, exc: Exception | None) -> None:
        for timer in (self._late, self._stuck):
            if timer is not None:
                timer.cancel()
        self.gone.set_result(None)
        self.left()
