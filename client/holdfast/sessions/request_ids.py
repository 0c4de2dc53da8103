"""The request ids of a session's acquires.

An id is settled once the client will never resend it: its outcome is known or its cancellation was acknowledged. The cluster
forgets settled outcomes and never executes a settled id, however late a packet arrives.

Any thread and any signal handler may use the allocator without a mutex. Each change is one call into C, so that no other
Python code can see it half done.
"""

from __future__ import annotations

from itertools import count, islice
from typing import Final, Protocol


class NumberedRequest(Protocol):
    """Any request with a `request_id` attribute, which `RequestIdAllocator` fills in."""

    request_id: int


class RequestIdAllocator:
    """Allocates consecutive request ids, and tracks which are settled."""

    __slots__ = ("_new_ids", "_settled_up_to", "unsettled")

    def __init__(self) -> None:
        self.unsettled: Final[dict[int, int]] = {}
        """The ids that may still be retried or cancelled, in ascending order. Do not change it."""
        self._new_ids = map(self.unsettled.setdefault, count(1), count(1))
        self._settled_up_to = 0

    def allocate_for(self, request: NumberedRequest) -> None:
        """Assign a new id to `request`, and record the id as unsettled, which means that the request may still be retried."""
        # CPython runs signal handlers after calls, but not inside an unpacking: the id cannot get lost to a `KeyboardInterrupt`.
        (request.request_id,) = islice(self._new_ids, 1)

    def mark_settled(self, request_id: int) -> None:
        """Record that a request id will never be sent again."""
        self.unsettled.pop(request_id, None)

    def settled_before(self, request_id: int) -> int:
        """Return the highest id up to which no request will be retried. `request_id` is the id of any unfinished request."""
        settled, unsettled = self._settled_up_to, self.unsettled
        while settled + 1 < request_id and settled + 1 not in unsettled:
            settled += 1
        # A concurrent caller may store a lower value, which is true as well.
        self._settled_up_to = settled
        return settled
