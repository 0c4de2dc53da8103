"""Takes the usual frame of a WebSocket in the turn of the loop in which it was read.

    read from the socket -> `Arrivals.take` -> the stream's connection
                                  |
                                  +-- anything else --> aiohttp --> the task of the connection

Rule: a frame comes here if it arrived whole and alone, is small and binary, and the task of its connection waits for the next one.
So none overtakes another. aiohttp reads all others, pings and closes, and wakes that task, which costs as much as an operation.
Where its frames end is followed here. A client that sends a message in several frames has everything read by aiohttp.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

SMALL_FRAME_BYTES: Final = 4 * 1024
"""Some fifty operations: a third of a millisecond. A larger frame is taken in a turn of its own."""

HEARTBEAT_RESET_SECONDS: Final = 1.0
"""Minimum interval between resets of aiohttp's ping timer, each of which schedules a callback."""

_LAST: Final = 0x80
"""In the first byte of a frame: it ends a message (RFC 6455, 5.2)."""
_BINARY: Final = 0x82
"""The first byte of a binary message in one frame."""
_MASKED: Final = 0x80
"""In the second byte, whose other bits are the length, or say where it is."""
_IN_TWO_BYTES, _IN_EIGHT_BYTES = 126, 127
_MASK_BYTES: Final = 4
_HEAD_BYTES_MAX: Final = 10
"""Without the mask."""


class Arrivals:
    """Of one connection, from its upgrade on."""

    def __init__(
        self,
        reset_heartbeat: Callable[[], None] | None = None,
        now: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self._reset_heartbeat = reset_heartbeat
        self._now = now
        self._next_reset_at = 0.0
        self.taker: Callable[[bytes], bool] | None = None
        """Takes the content of a frame, if it can at once. Set while the task of the connection waits for the next frame."""
        self._is_between = True
        """aiohttp has read whole frames, and whole messages."""
        self._missing = 0
        """Bytes of a frame that aiohttp has begun to read."""
        self._head = b""
        """The same, if not even its length is known."""

    def take(self, data: bytes) -> bool:
        """Whether `data` was dealt with; if not, aiohttp has to read it."""
        taker, count = self.taker, len(data)
        if taker is not None and self._is_between and count > 8 and data[0] == _BINARY:
            length, begin = data[1] - _MASKED, 6
            if length >= _IN_TWO_BYTES:
                begin = 8
                length = data[2] << 8 | data[3] if length == _IN_TWO_BYTES else count
            if begin + length == count and length <= SMALL_FRAME_BYTES:
                mask = data[begin - _MASK_BYTES : begin] * (length // _MASK_BYTES + 1)
                bits = int.from_bytes(data[begin:]) ^ int.from_bytes(mask[:length])
                if taker(bits.to_bytes(length)):
                    if self._reset_heartbeat and (now := self._now()) >= self._next_reset_at:
                        self._next_reset_at = now + HEARTBEAT_RESET_SECONDS
                        self._reset_heartbeat()
                    return True
        self.taker = None  # aiohttp may wake the task, and then it does not wait
        self.follow(data)
        return False

    def follow(self, data: bytes) -> None:
        """Find out where the last frame ends of what aiohttp reads."""
        data, self._head = self._head + data, b""
        begin = self._missing
        while begin < len(data):
            head = data[begin : begin + _HEAD_BYTES_MAX]
            kind = head[1] & ~_MASKED if len(head) > 1 else 0
            size = {_IN_TWO_BYTES: 4, _IN_EIGHT_BYTES: 10}.get(kind, 2)
            if len(head) < size:
                self._head, self._missing, self._is_between = head, 0, False
                return
            if not head[0] & _LAST:
                # The message goes on in other frames: nothing more is taken here.
                self._missing, self._is_between = 2**63, False
                return
            length = kind if size == 2 else int.from_bytes(head[2:size])
            begin += size + length + (_MASK_BYTES if head[1] & _MASKED else 0)
        self._missing = begin - len(data)
        self._is_between = self._missing == 0
