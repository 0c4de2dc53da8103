"""What becomes of messages between two nodes on their way: the product's own codec, and bad wires.

Rule: nothing is decided here. A frame that is damaged is packed, opened and decoded by the code of both sides (`raft.frames`), with
a key as a connection has one; what that accepts is what arrives, however wrong.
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
"""Of what is cut out, swapped or repeated."""


def through_the_codec(message: Any) -> Any:
    """A raft message as its receiver reads it."""
    raw = msgpack.unpackb(msgpack.packb(messages.encode(message)))
    return messages.decode(raw, entry_bytes_max=ENTRY_BYTES_MAX)


def through_damage(kind: str, content: Any, rng: Rng) -> Any | None:
    """What arrives of raft messages, or of a payload of the application. None: the receiver refuses the frame, and hangs up."""
    if kind == "raft":
        packed = [msgpack.packb(messages.encode(message)) for message in content]
        body = frames.pack_body(frames.KIND_RAFT, packed)
    else:
        body = frames.pack_body(frames.KIND_APPLICATION, [msgpack.packb(content)])
    frame = frames.pack_frame(KEY, 0, body)[frames.LENGTH_PREFIX.size :]
    try:
        opened = frames.verify_frame(KEY, 0, damaged(frame, rng))
        _, items = frames.decode_body(opened, ENTRY_BYTES_MAX)
    except frames.ConnectionRejected:
        return None
    return items if kind == "raft" else b"".join(items)


def damaged(frame: bytes, rng: Rng) -> bytes:
    """Other bytes: a bit has flipped, a piece is missing, has changed places with the next one, or is there twice."""
    at, size = rng.below(len(frame)), 1 + rng.below(PIECE_BYTES_MAX)
    before, piece, after = frame[:at], frame[at : at + size], frame[at + size :]
    found = rng.choice(
        (
            before + bytes([piece[0] ^ 1 << rng.below(8)]) + piece[1:] + after,
            before + after,
            before + after[:size] + piece + after[size:],
            before + piece + piece + after,
        )
    )
    return damaged(frame, rng) if found == frame else found
