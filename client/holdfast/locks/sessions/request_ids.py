"""The request ids of a session's acquires.

An id is *finished* once the client will never resend it: its outcome is known or its cancellation was acknowledged. A later acquire
acknowledges the finished ids in its field `settled`. The cluster then forgets their outcomes, and never executes one of these ids,
however late a packet arrives.

Any thread and any signal handler may use the allocator without a mutex. While another thread draws an id, which happens only
without the GIL, no further id counts as finished.
"""

from __future__ import annotations

from itertools import count, islice
from typing import Final, Protocol


class NumberedRequest(Protocol):
    """Any request with a `request_id` attribute, which `RequestIdAllocator` fills in."""

    request_id: int


class RequestIdAllocator:
    """Allocates consecutive request ids, and tracks which are finished."""

    __slots__ = ("_drawing", "_finished_up_to", "_new_ids", "last_id", "unfinished")

    def __init__(self) -> None:
        self.unfinished: Final[dict[int, int]] = {}
        """The ids that may still be retried or cancelled. Do not change it."""
        self.last_id: int = 0
        """The id that was allocated last, which is also the number of ids so far."""
        self._new_ids = count(1)
        self._drawing: dict[object, None] = {}
        self._finished_up_to = 0

    def allocate_for(self, request: NumberedRequest) -> None:
        """Assign a new id to `request`, and record the id as unfinished, which means that the request may still be retried."""
        # CPython runs signal handlers after calls, and none follows the first line: no `KeyboardInterrupt` can split the rest.
        draw = islice(self._new_ids, 1)
        self._drawing[draw] = None
        (request.request_id,) = draw
        self.unfinished[request.request_id] = request.request_id
        self.last_id = request.request_id
        del self._drawing[draw]

    def mark_finished(self, request_id: int) -> None:
        """Record that a request id will never be sent again."""
        self.unfinished.pop(request_id, None)

    def finished_before(self, request_id: int) -> int:
        """Return the highest id up to which no request will be retried. `request_id` is the id of any unfinished request."""
        finished, unfinished = self._finished_up_to, self.unfinished
        if self._drawing:
            return finished
        while finished + 1 < request_id and finished + 1 not in unfinished:
            finished += 1
        # A concurrent caller may store a lower value, which is true as well.
        self._finished_up_to = finished
        return finished
