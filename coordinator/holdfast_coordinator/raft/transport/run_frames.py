"""The frames with which nodes detect a rolled-back data directory (membership/rollback.py).

A node offers them by starting its nonce with a marker, which the handshake authenticates. A peer without the marker runs one of
the first releases, and is refused. A later version may append fields to either frame.
"""

from __future__ import annotations

from typing import Final

import msgspec

from holdfast_coordinator.raft.membership.evidence import Count
from holdfast_coordinator.raft.membership.rollback import RunIntroduction
from holdfast_coordinator.raft.transport.frames import (
    NONCE_BYTES,
    VERDICT_SEQUENCE,
    ConnectionRejected,
)

NONCE_MARKER: Final = b"HFruns1\n"
"""The first bytes of a nonce that offers these frames; 192 random bits follow."""
INTRODUCTION_SEQUENCE: Final = VERDICT_SEQUENCE - 1
"""The sequence number reserved for the run introduction, which precedes the verdict."""
PROGRESS_PREFIX: Final = b"\xc1"
"""The first byte of a progress report. Every other frame body is msgpack, which never uses this byte."""


class _ProgressReport(msgspec.Struct, array_like=True):
    stored_commit_index: Count


def offers_run_frames(hello: bytes) -> bool:
    """Return whether the sender of a hello understands the frames of this module."""
    return hello[-NONCE_BYTES:].startswith(NONCE_MARKER)


def encode_introduction(introduction: RunIntroduction) -> bytes:
    """Encode a run introduction as a frame body."""
    return msgspec.msgpack.encode(introduction)


def decode_introduction(body: bytes) -> RunIntroduction:
    """Decode a run introduction, or raise `ConnectionRejected`."""
    return _decode(body, RunIntroduction)


def encode_progress(stored_commit_index: int) -> bytes:
    """Encode the index of the last committed entry on the sender's disk as a frame body."""
    return PROGRESS_PREFIX + msgspec.msgpack.encode(_ProgressReport(stored_commit_index))


def decode_progress(body: bytes) -> int:
    """Decode a progress report, or raise `ConnectionRejected`."""
    return _decode(body[len(PROGRESS_PREFIX) :], _ProgressReport).stored_commit_index


def _decode[Body](body: bytes, kind: type[Body]) -> Body:
    try:
        return msgspec.msgpack.decode(body, type=kind)
    except ValueError, RecursionError, msgspec.DecodeError:
        raise ConnectionRejected("malformed frame") from None
