"""Batching of outgoing stream requests into frames.

* A request whose caller has given up is removed before it is sent.
* At most two frames without any response are in flight; later requests accumulate into the next frame. One or two
  concurrent calls therefore never wait, and many calls form large batches.
* Waiting acquires do not count towards that limit, because their response depends on a release. Renewals have their own
  count, because a node may delay them by 50 ms and acquires must not queue behind them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping, Set

FRAMES_IN_FLIGHT_MAX: Final = 2
"""The maximum number of sent frames that have had no response yet."""
ARRAY_HEADER_BYTES: Final = 3
"""The size of the MessagePack header of an array with up to 65,535 elements."""


class Outbox:
    """The queue of unsent requests of one stream connection."""

    def __init__(self, pending: Mapping[int, object], refuse: Callable[[int, str], None]) -> None:
        """Create an empty outbox. `pending` holds the unanswered calls by number; `refuse` fails an oversized request."""
        self.waiting: Final[dict[int, bytes]] = {}
        """The encoded unsent requests by call number, in submission order."""
        self.waits: Final[set[int]] = set()
        """The call numbers of unsent acquires that will wait for a lock."""
        self.renewals: Final[set[int]] = set()
        """The call numbers of unsent lease renewals."""
        self.operations_max: int = 1
        self.bytes_max: int = 0
        self._pending = pending
        self._refuse = refuse
        self._in_flight: list[Set[int]] = []
        self._renewals_in_flight: list[Set[int]] = []

    def remove_if_unsent(self, number: int) -> bool:
        """Remove an unsent request from the queue; return False if it was already sent."""
        self.waits.discard(number)
        self.renewals.discard(number)
        return self.waiting.pop(number, None) is not None

    def next_frame(self) -> bytes:
        """Return the next frame to send, or empty bytes if nothing may be sent now."""
        waiting = self.waiting
        if not waiting or not self._can_send():
            return b""
        do_all_fit = (
            len(waiting) <= self.operations_max
            and ARRAY_HEADER_BYTES + sum(map(len, waiting.values())) <= self.bytes_max
        )
        frame = waiting.copy() if do_all_fit else self._oldest_requests_that_fit()
        for number in frame:
            del waiting[number]
        self._record_sent(frame.keys())
        return pack_array(frame.values())

    def _can_send(self) -> bool:
        """Return whether the in-flight limit allows another frame. Renewals may join any other request."""
        self._in_flight = self._unanswered_frames(self._in_flight)
        if len(self._in_flight) >= FRAMES_IN_FLIGHT_MAX:
            return False
        self._renewals_in_flight = self._unanswered_frames(self._renewals_in_flight)
        has_more_than_renewals = len(self.waiting) > len(self.renewals)
        return has_more_than_renewals or len(self._renewals_in_flight) < FRAMES_IN_FLIGHT_MAX

    def _unanswered_frames(self, frames: list[Set[int]]) -> list[Set[int]]:
        return [frame for frame in frames if self._pending.keys() >= frame]

    def _record_sent(self, frame: Set[int]) -> None:
        calls = frame
        if self.waits or self.renewals:
            calls = frame - self.waits - self.renewals
            if renewals := frame & self.renewals:
                self._renewals_in_flight.append(renewals)
            self.waits.difference_update(frame)
            self.renewals.difference_update(frame)
        if calls:
            self._in_flight.append(calls)

    def _oldest_requests_that_fit(self) -> dict[int, bytes]:
        """Return the oldest requests that fit in one frame.

        A request that exceeds the frame size by itself is refused, because sending it would close the connection.
        """
        frame: dict[int, bytes] = {}
        size = ARRAY_HEADER_BYTES
        for number, packed in self.waiting.copy().items():
            if ARRAY_HEADER_BYTES + len(packed) > self.bytes_max:
                self.remove_if_unsent(number)
                self._refuse(
                    number,
                    f"a request of {len(packed)} bytes exceeds the frame limit of {self.bytes_max}",
                )
                continue
            size += len(packed)
            if size > self.bytes_max or len(frame) == self.operations_max:
                break
            frame[number] = packed
        return frame


def pack_array(entries: Collection[bytes]) -> bytes:
    """Join encoded elements into a MessagePack array, or return empty bytes if there are none."""
    count = len(entries)
    if count == 0:
        return b""
    head = bytes((0x90 | count,)) if count < 16 else b"\xdc" + count.to_bytes(2, "big")
    return head + b"".join(entries)
