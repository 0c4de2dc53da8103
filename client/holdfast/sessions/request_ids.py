"""The request ids of a session's acquires.

An id is settled once the client will never resend it: its outcome is known or its cancellation was acknowledged. The cluster
forgets settled outcomes and never executes a settled id, however late a packet arrives.

Any thread and any signal handler may use the allocator without a mutex. While another thread draws an id, which happens only
without the GIL, no further id counts as settled.
"""

from __future__ import annotations

from itertools import count, islice
from typing import Final, Protocol


class NumberedRequest(Protocol):
    """Any request with a `request_id` attribute, which `RequestIdAllocator` fills in."""

    request_id: int


class RequestIdAllocator:
    """Allocates consecutive request ids, and tracks which are settled."""

    __slots__ = ("_drawing", "_new_ids", "_settled_up_to", "last_id", "unsettled")

    def __init__(self) -> None:
        self.unsettled: Final[dict[int, int]] = {}
        """The ids that may still be retried or cancelled. Do not change it."""
        self.last_id: int = 0
        """The id that was allocated last, which is also the number of ids so far."""
        self._new_ids = count(1)
        self._drawing: dict[object, None] = {}
        self._settled_up_to = 0

    def allocate_for(self, request: NumberedRequest) -> None:
        """Assign a new id to `request`, and record the id as unsettled, which means that the request may still be retried."""
        # CPython runs signal handlers after calls, and none follows the first line: no `KeyboardInterrupt` can split the rest.
        draw = islice(self._new_ids, 1)
        self._drawing[draw] = None
        (request.request_id,) = draw
        self.unsettled[request.request_id] = request.request_id
        self.last_id = request.request_id
        del self._drawing[draw]

    def mark_settled(self, request_id: int) -> None:
        """Record that a request id will never be sent again."""
        self.unsettled.pop(request_id, None)

    def settled_before(self, request_id: int) -> int:
        """Return the highest id up to which no request will be retried. `request_id` is the id of any unfinished request."""
        settled, unsettled = self._settled_up_to, self.unsettled
        if self._drawing:
            return settled
        while settled + 1 < request_id and settled + 1 not in unsettled:
            settled += 1
        # A concurrent caller may store a lower value, which is true as well.
        self._settled_up_to = settled
        return settled
