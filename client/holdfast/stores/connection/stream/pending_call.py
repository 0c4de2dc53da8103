"""A request that awaits its response on a stream, and the decoding of that response.

A pending call ends with its connection. It has a future, but no task or timer.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

import msgspec

from holdfast.protocol.requests import Request
from holdfast.stores.connection.stream.stream_frames import Entry, decode_outcome
from holdfast.stores.connection.transport import FailedTry, NoResponse, Response

if TYPE_CHECKING:
    import asyncio

    from holdfast.stores.connection.transport import NotSent

type CallResult = Entry | NotSent | NoResponse | None
"""The result of a call's future: the response, the failure, or None if the call is slow and stays open."""


class CallConnection(Protocol):
    """The part of a stream connection that a pending call uses."""

    @property
    def endpoint(self) -> str:
        """The address of the connected node."""

    def abandon_call(self, sent: PendingCall) -> None:
        """Abandon a pending call, and drop its request if it is still unsent."""


class PendingCall(msgspec.Struct, eq=False):
    """A request on a stream that awaits its response.

    Await `future` and decode its result with `decode_outcome`; call `abandon` if cancelled. This is a `Struct` because a
    Python `__init__` takes three times as long, and every lock cycle creates two.
    """

    connection: CallConnection
    number: int
    sent_at: float
    due_at: float
    """The time of the next deadline: the hedge delay for a call of the fast path, and then `give_up_at`."""
    give_up_at: float
    future: asyncio.Future[CallResult]
    is_wait: bool = False
    """Whether the call is a waiting acquire, whose timeout does not indicate a dead node."""

    @property
    def endpoint(self) -> str:
        """The address of the node that handles this call."""
        return self.connection.endpoint

    async def wait_for_outcome(self, request: Request) -> Response | FailedTry:
        """Wait until the call has a response or has failed."""
        try:
            while (result := await self.future) is None:
                continue  # the call is slow, and has a new future
        except BaseException:
            self.abandon()
            raise
        return self._decode_final_result(result, request)

    def decode_outcome(
        self, result: CallResult, request: Request | None = None
    ) -> Response | FailedTry | PendingCall:
        """Decode the future's result, or return this call if it is slow and still open. A grant needs `request`."""
        return self if result is None else self._decode_final_result(result, request)

    def _decode_final_result(
        self, result: Entry | NotSent | NoResponse, request: Request | None
    ) -> Response | FailedTry:
        if isinstance(result, Entry):
            return decode_outcome(result, request, self.sent_at, self.endpoint)
        self.abandon()
        return FailedTry(self.endpoint, result)

    def fail_with_no_response(self, reason: str) -> None:
        """Wake the waiting caller with `NoResponse`."""
        if not self.future.done():
            self.future.set_result(NoResponse(reason))

    def abandon(self) -> None:
        """Abandon this call, and drop its request if it is still unsent."""
        self.connection.abandon_call(self)
