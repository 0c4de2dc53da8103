"""The usual acquire, release and complete: sent at once on an open stream, without a coroutine (`send_on_fast_path`).

Rule: what is sent takes the way of every other request, through the recorder. Here a call only gets the form in which the library
gives and takes it.
"""

from __future__ import annotations

import asyncio
import itertools
from typing import TYPE_CHECKING, Any, Final

from holdfast.connection.pending_call import PendingCall
from holdfast.connection.transport import NoResponse, NotSent, Response
from holdfast.protocol import stream_wire as numbers
from holdfast.protocol.requests import Request
from holdfast_jepsen.workloads import recorder

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from holdfast.connection.stream_frames import Entry
    from holdfast.runtime.clock import Clock

    Attempt = Callable[..., Awaitable[Response]]

ACQUIRE_FIELDS: Final = (
    "session",
    "request_id",
    "key",
    "wait_ms",
    "settled",
    "owner",
    "context",
    "mode",
    "limit",
    "on_unclean",
    "delay_ms",
    "require_clean",
    "attempt",
)
"""The fields after `context` are optional."""
CALLS: Final = {
    numbers.ACQUIRE: (recorder.ACQUIRE, ACQUIRE_FIELDS),
    numbers.RELEASE: (recorder.RELEASE, ("session", "token")),
    numbers.COMPLETE: (recorder.COMPLETE, ("session", "token", "result", "retain_ms")),
}


class ToldInFrame(Response):
    """An answer, and the entry of the frame that brought it."""

    entry: Entry


class Sender:
    """The stream to one endpoint. It is what the library expects of `StreamTransport.connections`."""

    def __init__(self, endpoint: str, clock: Clock, attempt: Attempt) -> None:
        self.endpoint = endpoint
        self._clock = clock
        self._send_once_and_classify = attempt
        self._numbers = itertools.count(1)
        self._asking: dict[int, asyncio.Task[None]] = {}

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """See `Carrier`."""
        return asyncio.get_running_loop()

    def try_queue_request(self, entry: Entry, seconds: float) -> PendingCall:
        """See `StreamConnection.try_queue_request`."""
        now = self._clock.now()
        sent = PendingCall(self, next(self._numbers), now, now + seconds)
        sent.is_wait = entry[0] == numbers.ACQUIRE and entry[5] != 0
        request_type, fields = CALLS[entry[0]]
        named = zip(fields[: len(entry) - 2], entry[2:], strict=True)
        body = {name: value for name, value in named if value is not None}
        if isinstance(body.get("key"), tuple):
            body["keys"] = list(body.pop("key"))
        asking = self._ask(sent, request_type(**body), seconds)
        self._asking[sent.number] = self.loop.create_task(asking)
        return sent

    async def _ask(self, sent: PendingCall, request: Request, seconds: float) -> None:
        result: Any
        try:
            answer = await self._send_once_and_classify(self.endpoint, request, seconds=seconds)
        except (NotSent, NoResponse) as error:
            result = error
        else:
            assert isinstance(answer, ToldInFrame)
            result, sent.sent_at = answer.entry, answer.sent_at
        self._asking.pop(sent.number, None)
        if not sent.future.done():
            sent.future.set_result(result)

    def abandon_call(self, sent: PendingCall) -> None:
        """See `Carrier`."""
        asking = self._asking.pop(sent.number, None)
        if asking is not None:
            asking.cancel()
