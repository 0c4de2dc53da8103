"""Round trips of peer messages through the product's codec, with or without corruption on the wire.

The product's own code (`raft.transport.frames`) packs, authenticates and decodes a corrupted frame. Whatever that code accepts is
delivered, even if it is wrong.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgpack

from holdfast_coordinator.raft.core import messages
from holdfast_coordinator.raft.transport import frames

if TYPE_CHECKING:
    from holdfast_jepsen.rng import Rng

KEY: Final = b"of one connection"
ENTRY_BYTES_MAX: Final = 512 * 1024
PIECE_BYTES_MAX: Final = 16
"""The maximum length of the byte range that corruption removes, swaps or repeats."""


def round_trip(message: Any) -> Any:
    """Encode and decode a Raft message, and return it as its receiver would see it."""
    raw = msgpack.unpackb(msgpack.packb(messages.encode(message)))
    return messages.decode(raw, entry_bytes_max=ENTRY_BYTES_MAX)


def round_trip_corrupted(kind: str, content: Any, rng: Rng) -> Any | None:
    """Frame, corrupt and decode Raft messages or application payloads. Return None if the receiver rejects the frame."""
    if kind == "raft":
        packed = [msgpack.packb(messages.encode(message)) for message in content]
        body = frames.pack_body(frames.KIND_RAFT, packed)
    else:
        body = frames.pack_body(frames.KIND_APPLICATION, list(map(msgpack.packb, content)))
    frame = frames.pack_frame(KEY, 0, body)[frames.LENGTH_PREFIX.size :]
    try:
        opened = frames.verify_frame(KEY, 0, corrupt_frame(frame, rng))
        _, items = frames.decode_body(opened, ENTRY_BYTES_MAX)
    except frames.ConnectionRejected:
        return None
    return items


def corrupt_frame(frame: bytes, rng: Rng) -> bytes:
    """Return a frame that differs from `frame` by a flipped bit, or by a removed, swapped or repeated byte range."""
    at, size = rng.below(len(frame)), 1 + rng.below(PIECE_BYTES_MAX)
    before, piece, after = frame[:at], frame[at : at + size], frame[at + size :]
    corrupted = rng.choice(
        (
            before + bytes([piece[0] ^ 1 << rng.below(8)]) + piece[1:] + after,
            before + after,
            before + after[:size] + piece + after[size:],
            before + piece + piece + after,
        )
    )
    return corrupt_frame(frame, rng) if corrupted == frame else corrupted
