"""One operation that was sent on a stream, until its response arrives, and what that response means.

Rule: it belongs to one connection, and is over with it. It has a future, and neither a task nor a timer.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Protocol

import msgspec

from holdfast.connection.attempts import Answer, NoAnswer, Unanswered
from holdfast.connection.stream_frames import answer_of
from holdfast.protocol import stream_wire
from holdfast.protocol.requests import Request
from holdfast.results.closed import Checkpoint
from holdfast.results.granted import Granted
from holdfast.results.locks import MS_PER_SECOND, Previous

if TYPE_CHECKING:
    from holdfast.connection.attempts import NotSent
    from holdfast.connection.stream_frames import Entry


class Carrier(Protocol):
    """The connection, as far as an operation needs it."""

    @property
    def endpoint(self) -> str: ...

    def forget(self, sent: Sent) -> None:
        """No caller waits for it. If it has not left yet, it is not sent."""
        ...


class Sent(msgspec.Struct, eq=False):
    """One operation on its way. Await `future`, and call `forget` if that is cancelled; `outcome` says what its result means.

    A `Struct`, because a lock cycle makes two, and an `__init__` takes three times as long."""

    connection: Carrier
    number: int
    sent_at: float
    give_up_at: float
    future: asyncio.Future[Entry | NotSent | NoAnswer] = msgspec.field(
        default_factory=asyncio.Future
    )
    is_wait: bool = False
    """An acquire that waits: silence says nothing about the node."""

    @property
    def endpoint(self) -> str:
        return self.connection.endpoint

    def outcome(
        self, result: Entry | NotSent | NoAnswer, request: Request | None = None
    ) -> Answer | Unanswered:
        """What came of it, as of a plain call with `body`."""
        endpoint = self.endpoint
        if not isinstance(result, list):
            self.forget()
            return Unanswered(endpoint, result)
        try:
            return answer_of(result, request, self.sent_at, endpoint)
        except (AttributeError, ValueError, LookupError, TypeError) as error:
            return self._unreadable(error)

    def granted(
        self, result: Entry | NotSent | NoAnswer, key: str
    ) -> Granted | Answer | Unanswered:
        """What came of an acquire of `key` alone, exclusively."""
        if not isinstance(result, list) or result[0] != stream_wire.ACQUIRE:
            return self.outcome(result)
        try:
            # Fields that a newer node adds at the end are ignored.
            token, remaining_ms, fence, horizon, (last,) = result[2:7]
            note = result[7][0] if len(result) > 7 and result[7] else None
            parts = (
                self.sent_at,
                remaining_ms / MS_PER_SECOND,
                int(token),
                {key: int(fence)},
                (key,),
                "exclusive",
                {key: None if last is None else Previous(*last[:5])},
                horizon,
                {key: None if note is None else Checkpoint(*note[:2])},
                None,
                result[8] if len(result) > 8 else None,
            )
            return tuple.__new__(Granted, parts)  # as `Granted(*parts)`, without a call of Python
        except (ValueError, LookupError, TypeError) as error:
            return self._unreadable(error)

    def _unreadable(self, error: Exception) -> Unanswered:
        unreadable = NoAnswer(f"{self.endpoint}: an answer that cannot be read")
        unreadable.__cause__ = error
        return Unanswered(self.endpoint, unreadable)

    def stop(self) -> None:
        """Whoever awaits the future goes on, without an answer."""
        if not self.future.done():
            self.future.set_result(NoAnswer("the wait was ended"))

    def forget(self) -> None:
        """Nobody waits for it any more. What has not left does not leave."""
        self.connection.forget(self)
