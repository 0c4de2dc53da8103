"""The file `members`: a second copy of the membership in the newest snapshot, which survives the loss of that snapshot.

A node that starts with a damaged snapshot needs the membership to accept its peers and to count a quorum. The file records the
snapshot's last log entry. It is valid only while the journal has that entry, because the journal then has all later membership
changes too. This rule also rejects a stale file that an older release failed to update.

    CRC-32C of the rest, index and term of the snapshot                             20 bytes, little-endian
    the membership as in a snapshot's payload; nothing if it has never changed

A node that has lost both its snapshot and this file cannot lead. It finds its peers through cluster.yml, its log and other nodes.
"""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING, Final

from crc32c import crc32c

from holdfast_coordinator.raft.core import message_filter
from holdfast_coordinator.raft.membership import configuration
from holdfast_coordinator.raft.snapshot import attachments

if TYPE_CHECKING:
    from holdfast_coordinator.raft.membership.configuration import Configuration

NAME: Final = "members"
_CHECKSUM: Final = struct.Struct("<I")
_POSITION: Final = struct.Struct("<QQ")


def read_members(payload: bytes) -> Configuration | None:
    """Return the cluster membership stored in the snapshot `payload`, or None if the cluster still has its initial members."""
    _, start = attachments.read_manifest(lambda at, length: payload[at : at + length])
    beginning = payload[start : start + 2 * configuration.PACKED_BYTES_MAX]
    return configuration.split_snapshot_payload(beginning)[0]


def encode(index: int, term: int, payload: bytes) -> bytes:
    """Return the contents of the `members` file for the snapshot that ends at `index` and `term` and has this payload."""
    members = configuration.build_snapshot_payload(read_members(payload), b"")
    body = _POSITION.pack(index, term) + members
    return _CHECKSUM.pack(crc32c(body)) + body


def decode(data: bytes, journal: message_filter.Log) -> bytes | None:
    """Return the encoded membership from a `members` file, or None if `data` is corrupt or its log position is not in `journal`."""
    body = data[_CHECKSUM.size :]
    if len(body) < _POSITION.size or data[: _CHECKSUM.size] != _CHECKSUM.pack(crc32c(body)):
        return None
    is_continued = message_filter.has_entry(journal, *_POSITION.unpack_from(body))
    return body[_POSITION.size :] if is_continued else None
