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

In a `resolved` record, `mode` is the text of a JSON array of the results before and after, because earlier versions reject new
members.

An export that spans a restore has format 2: there the revisions jump to the first of the new incarnation, and the chain continues.
"""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, Final

import msgspec

from holdfast.protocol.history_views import build_stored_event_view
from holdfast.protocol.problems import Problem
from holdfast.table.event_log import NoLongerKept, decode_block
from holdfast.table.limits import INCARNATION_BITS
from holdfast.wire import Code

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from holdfast.table.event_log import EventArchive, EventLog, EventRecord, SealedEventBlock

FORMAT: Final = 1
FORMAT_WITH_RESTORES: Final = 2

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


def export_event_log(
    event_log: EventLog,
    cluster: str,
    after: int,
    *,
    across_restores: bool = False,
    get_archive: Callable[[], EventArchive | None] | None = None,
) -> Iterator[bytes]:
    """Export the history in one chunk per block, starting at the block that contains revision `after` + 1.

    The export ends at the present revision, and includes the blocks that are dropped from memory while it is being sent. Archived
    blocks are read one at a time; the iterator raises `NoLongerKept` if the next one was pruned meanwhile.

    Args:
        event_log: The event log to export, with its archive.
        cluster: The name of the cluster.
        after: The revision up to which blocks are left out, or 0 for the whole history.
        across_restores: Whether to include the events from before a restore, which needs format 2.
        get_archive: Returns the current archive, if `event_log` may be replaced during the export.

    Raises:
        Problem: The events after `after` were dropped.
    """
    incarnation_first = ((event_log.open_first - 1) >> INCARNATION_BITS << INCARNATION_BITS) + 1
    oldest = max(_find_chain_start(event_log), 0 if across_restores else incarnation_first)
    if 0 < after < oldest - 1:
        detail = f"the requested records were dropped; the oldest retained revision is {oldest}"
        raise Problem(Code.NO_LONGER_KEPT, detail, first_revision=oldest)
    start = max(after + 1, oldest)
    before, recent = event_log.copy_blocks_in_memory(start - 1)
    first = recent[0].first if recent else event_log.open_first
    blocks: Iterable[SealedEventBlock] = recent
    archive = event_log.archive
    stored = archive.read_block_from(start) if archive and start < first else None
    if stored is not None and stored[1].first < first:
        archived = _read_archive(get_archive or (lambda: event_log.archive), stored[1], before)
        blocks, before, first = chain(archived, recent), stored[0], stored[1].first
    version = FORMAT_WITH_RESTORES if first < incarnation_first else FORMAT
    head = HeaderLine(version, cluster, first, event_log.last_revision, event_log.head.hex())
    opened = event_log.read(event_log.open_first - 1, max(1, len(event_log.open)))
    opening = UnsealedBlockHeaderLine(event_log.open_first, len(opened), event_log.head.hex())
    return _encode_chunks(head, blocks, before, opening, opened)


def _find_chain_start(event_log: EventLog) -> int:
    """Return the oldest revision from which the hash chain reaches the newest event without a missing block."""
    archive, first = event_log.archive, event_log.first_revision_in_memory
    if archive is None or archive.oldest_wall_ms is None:
        return first
    if archive.last_revision < first and archive.head != event_log.copy_blocks_in_memory()[0]:
        return first
    return min(first, archive.chain_first_revision)


def _read_archive(
    get_archive: Callable[[], EventArchive | None], block: SealedEventBlock, last_hash: bytes
) -> Iterator[SealedEventBlock]:
    """Yield `block` and the archived blocks after it, up to the one with the hash `last_hash`."""
    yield block
    while block.hash != last_hash:
        archive = get_archive()
        stored = None if archive is None else archive.read_block_from(block.last + 1)
        if stored is None or stored[0] != block.hash:
            raise NoLongerKept(f"the events after revision {block.last} were pruned; export again")
        block = stored[1]
        yield block


def _encode_chunks(
    head: HeaderLine,
    blocks: Iterable[SealedEventBlock],
    before: bytes,
    opening: UnsealedBlockHeaderLine,
    opened: list[EventRecord],
) -> Iterator[bytes]:
    yield _encode_lines([head])
    count = len(opened)
    for block in blocks:
        records = decode_block(block)
        line = SealedBlockHeaderLine(block.first, len(records), before.hex(), block.hash.hex())
        yield _encode_lines([line, *map(build_stored_event_view, records)])
        before = block.hash
        count += len(records)
    yield _encode_lines([opening, *map(build_stored_event_view, opened), ExportEndLine(count)])
