"""Export of the event log as JSON Lines, with hashes for offline verification.

    {"line":"trail", "format":1, "cluster":..., "first_revision":..., "last_revision":..., "head":HASH}
    {"line":"block", "first":1, "count":256, "before":HASH, "hash":HASH}
    {"revision":1, "kind":"granted", ...}          `count` such lines
    ...                                            more blocks
    {"line":"open", "first":..., "count":..., "before":HASH}
    {"revision":..., ...}                          the block that is not full: no hash covers it yet
    {"line":"end", "records":...}                  a file without it was cut off

    hash = BLAKE2b-256(before || first, 8 bytes big-endian || msgpack of the list of the block's records)

In msgpack a record is the list of its members in the order of `LockEventView`, without the revision, up to the
last one that is present. So the line of a record determines its hashed bytes, and the check needs no second copy of the data. A
file that continues another one continues its chain: its first `before` is the last `hash` of the other file.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from holdfast.protocol.history_views import build_event_view
from holdfast.table.event_log import decode_block

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from holdfast.table.event_log import EventLog, EventRecord, SealedEventBlock

FORMAT: Final = 1

_encode_lines = msgspec.json.Encoder().encode_lines


class HeaderLine(msgspec.Struct, tag="trail", tag_field="line", frozen=True):
    """The header line of an event log export. `head` is the hexadecimal hash of the last sealed block."""

    format: int
    cluster: str
    first_revision: int
    last_revision: int
    head: str


class SealedBlockHeaderLine(msgspec.Struct, tag="block", tag_field="line", frozen=True):
    """The export line that precedes the events of a sealed block and gives its hash."""

    first: int
    count: int
    before: str
    hash: str


class UnsealedBlockHeaderLine(msgspec.Struct, tag="open", tag_field="line", frozen=True):
    """The export line that precedes the newest events, which no hash covers yet."""

    first: int
    count: int
    before: str


class ExportEndLine(msgspec.Struct, tag="end", tag_field="line", frozen=True):
    """The last line of an export, which shows that the file is not truncated."""

    records: int


def export_event_log(event_log: EventLog, cluster: str, after: int) -> Iterator[bytes]:
    """Export the event log in one chunk per block, starting at the block that contains revision `after` + 1.

    The export is a point-in-time copy: blocks that are dropped while it is being sent are still included.
    """
    first = event_log.block_index_of_revision(after + 1)
    blocks = event_log.blocks[first:]
    before = event_log.blocks[first - 1].hash if first > 0 else event_log.before
    opened = event_log.read(event_log.open_first - 1, max(1, len(event_log.open)))
    first_revision = blocks[0].first if blocks else event_log.open_first
    head = HeaderLine(
        FORMAT, cluster, first_revision, event_log.last_revision, event_log.head.hex()
    )
    opening = UnsealedBlockHeaderLine(event_log.open_first, len(opened), event_log.head.hex())
    return _encode_chunks(head, blocks, before, opening, opened)


def _encode_chunks(
    head: HeaderLine,
    blocks: Sequence[SealedEventBlock],
    before: bytes,
    opening: UnsealedBlockHeaderLine,
    opened: list[EventRecord],
) -> Iterator[bytes]:
    yield _encode_lines([head])
    count = len(opened)
    for block in blocks:
        records = decode_block(block)
        line = SealedBlockHeaderLine(block.first, len(records), before.hex(), block.hash.hex())
        yield _encode_lines([line, *map(build_event_view, records)])
        before = block.hash
        count += len(records)
    yield _encode_lines([opening, *map(build_event_view, opened), ExportEndLine(count)])
