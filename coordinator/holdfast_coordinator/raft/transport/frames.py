"""The wire format between nodes: handshake messages and authenticated frames.

Received bytes either parse exactly or raise `ConnectionRejected` with one of a few fixed reasons. Numbers must be
integers: `true` and `1.0` are rejected although Python treats them as 1. Nothing is ever unpickled.

peer_connection.py defines the order of the handshake, and core/messages.py the Raft messages.
"""

from __future__ import annotations

import functools
import hmac
import struct
from typing import TYPE_CHECKING, Any

import msgpack

from holdfast_coordinator.raft.core.messages import NUMBER_MAX, MessageError, decode
from holdfast_coordinator.raft.membership import peers

if TYPE_CHECKING:
    from collections.abc import Sequence

MAGIC = b"HFraft2\n"
NONCE_BYTES = 32
PROOF_BYTES = 32
MAC_BYTES = 16
"""The length of a frame's truncated HMAC-SHA256; 128 bits are enough to prevent forgery."""
NAME_BYTES_MAX = 255
INTRODUCTION_BYTES = 1 + peers.ID_BYTES + peers.DIGEST_BYTES
HELLO_BYTES_MAX = (
    len(MAGIC) + 3 * (1 + NAME_BYTES_MAX) + INTRODUCTION_BYTES + NONCE_BYTES + PROOF_BYTES
)
KIND_RAFT, KIND_APPLICATION, KIND_VERDICT, KIND_REDIAL = 0, 1, 2, 3
REDIAL_BODY = msgpack.packb([KIND_REDIAL])
"""The frame body with which an acceptor asks for a new connection."""
VERDICT_SEQUENCE = 2**64 - 1
"""The sequence number reserved for the handshake's accept-or-reject frame; later frames count from 0."""
LENGTH_PREFIX = struct.Struct("<I")
LENGTH_BYTES = LENGTH_PREFIX.size
_SEQUENCE = struct.Struct("<Q")


class ConnectionRejected(Exception):  # the reasons are metric labels
    """A peer sent invalid data and its connection must be closed; `args[0]` is a fixed reason."""


def encode_hello(
    cluster: str,
    sender: str,
    receiver: str,
    nonce: bytes,
    introduction: peers.HandshakeIdentity = peers.HandshakeIdentity(),  # noqa: B008 - frozen
) -> bytes:
    """Encode the hello message with which each side opens the handshake."""
    parts = [name.encode() for name in (cluster, sender, receiver)]
    names = b"".join(bytes([len(part)]) + part for part in parts)
    identity = bytes([introduction.state]) + introduction.directory + introduction.limits
    return MAGIC + names + identity + nonce


def parse_hello(data: bytes) -> tuple[str, str, str, peers.HandshakeIdentity]:
    """Parse a hello into `(cluster, sender, receiver, introduction)`, or raise `ConnectionRejected`."""
    if not data.startswith(MAGIC):
        raise ConnectionRejected("not a peer")
    names, position = [], len(MAGIC)
    for _ in range(3):
        length = data[position] if position < len(data) else 0
        part = data[position + 1 : position + 1 + length]
        if not part or len(part) != length:
            raise ConnectionRejected("malformed hello")
        try:
            names.append(part.decode())
        except UnicodeDecodeError:
            raise ConnectionRejected("malformed hello") from None
        position += 1 + length
    identity = data[position : position + INTRODUCTION_BYTES]
    if len(data) != position + INTRODUCTION_BYTES + NONCE_BYTES or identity[0] > peers.MEMBER:
        raise ConnectionRejected("malformed hello")
    introduction = peers.HandshakeIdentity(
        identity[1 : 1 + peers.ID_BYTES], identity[1 + peers.ID_BYTES :], identity[0]
    )
    return names[0], names[1], names[2], introduction


def decode_handshake_verdict(body: bytes) -> peers.HandshakeVerdict:
    """Decode a peer's decision to accept or reject this node, raising `ConnectionRejected` if malformed."""
    fields = _unpack_body(body)
    if fields is None or len(fields) != 3 or fields[0] != KIND_VERDICT:
        raise ConnectionRejected("malformed verdict")
    _, code, admit_index = fields
    if type(code) is not str or code not in peers.VERDICTS:
        raise ConnectionRejected("malformed verdict")
    if type(admit_index) is not int or not 0 <= admit_index < NUMBER_MAX:
        raise ConnectionRejected("malformed verdict")
    return peers.HandshakeVerdict(code, admit_index)


def compute_handshake_hmac(secret: bytes, role: bytes, dialer: bytes, acceptor: bytes) -> bytes:
    """Compute the HMAC over `role` and both hello messages that proves knowledge of the cluster secret."""
    text = b"".join(LENGTH_PREFIX.pack(len(part)) + part for part in (role, dialer, acceptor))
    return hmac.digest(secret, text, "sha256")


def pack_frame(key: bytes, sequence: int, body: bytes) -> bytes:
    """Encode a frame as its length, its message authentication code and `body`."""
    return LENGTH_PREFIX.pack(MAC_BYTES + len(body)) + _compute_mac(key, sequence, body) + body


def verify_frame(key: bytes, sequence: int, frame: bytes) -> bytes:
    """Authenticate a frame, given without its length prefix, and return its body or raise `ConnectionRejected`."""
    body = frame[MAC_BYTES:]
    if not hmac.compare_digest(frame[:MAC_BYTES], _compute_mac(key, sequence, body)):
        raise ConnectionRejected("frame code")
    return body


def _compute_mac(key: bytes, sequence: int, body: bytes) -> bytes:
    code = _keyed_hmac(key).copy()
    code.update(_SEQUENCE.pack(sequence) + body)
    return code.digest()[:MAC_BYTES]


@functools.lru_cache
def _keyed_hmac(key: bytes) -> hmac.HMAC:
    """Return an HMAC to copy for each frame, because keying it costs more than hashing a small frame."""
    return hmac.new(key, digestmod="sha256")


def decode_body(body: bytes, entry_bytes_max: int) -> tuple[int, list[Any]]:
    """Decode a frame body into its kind and its messages or payloads, or raise `ConnectionRejected`."""
    fields = _unpack_body(body)
    if fields is None or len(fields) != 2 or type(fields[1]) is not list:
        raise ConnectionRejected("malformed frame")
    kind, items = fields
    if kind == KIND_RAFT:
        try:
            messages = [decode(item, entry_bytes_max) for item in items]
        except MessageError:
            raise ConnectionRejected("malformed message") from None
        return KIND_RAFT, messages
    if kind == KIND_APPLICATION and all(type(item) is bytes for item in items):
        return KIND_APPLICATION, items
    raise ConnectionRejected("malformed frame")


def _unpack_body(body: bytes) -> list[Any] | None:
    """Decode a msgpack array that starts with an integer frame kind, or return None.

    The type is checked exactly, because `False == 0` and `1.0 == 1`.
    """
    try:
        fields = msgpack.unpackb(body, raw=False, strict_map_key=True, max_map_len=0, max_ext_len=0)
    except ValueError, msgpack.UnpackException, UnicodeDecodeError, RecursionError:
        return None
    if type(fields) is not list or not fields or type(fields[0]) is not int:
        return None
    return fields


def pack_body(kind: int, packed: Sequence[bytes]) -> bytes:
    """Build the frame body `[kind, [message, ...]]` from already encoded messages."""
    packer = msgpack.Packer()
    head: bytes = packer.pack_array_header(2) + packer.pack(kind)
    return b"".join([head, packer.pack_array_header(len(packed)), *packed])
