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

In a `resolved` record, `mode` is the text of a JSON array of the results before and after, because the previous release rejects
new members.

An export that spans a restore has format 2: there the revisions jump to the first of the new incarnation, and the chain continues.

An export that lacks events which the node lost to damage has format 3, which includes format 2. A new chain begins after each gap:

    {"line":"gap", "first":..., "last":...}        in place of the blocks with these revisions
"""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, Final

import msgspec

from holdfast.protocol.history.history_views import build_stored_event_view
from holdfast.protocol.problems import Problem
from holdfast.table.event_log import ArchiveDamaged, NoLongerKept, decode_block
from holdfast.table.limits.definitions import INCARNATION_BITS
from holdfast.wire import Code, prepare_structs

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from holdfast.table.event_log import EventArchive, EventLog, EventRecord, SealedEventBlock

FORMAT: Final = 1
FORMAT_WITH_RESTORES: Final = 2
FORMAT_WITH_GAPS: Final = 3

type _ChainedBlock = tuple[bytes, SealedEventBlock]
"""A sealed block, after the hash that it follows."""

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


class GapLine(msgspec.Struct, tag="gap", tag_field="line", frozen=True):
    """A line in an event log export that marks the revisions `first` to `last` as lost to storage damage."""

    first: int
    last: int


class ExportEndLine(msgspec.Struct, tag="end", tag_field="line", frozen=True):
    """The last line of an export, which shows that the file is not truncated."""

    records: int


def export_event_log(
    event_log: EventLog,
    cluster: str,
    after: int,
    *,
    across_restores: bool = False,
    across_gaps: bool = False,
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
        across_gaps: Whether the reader knows format 3, which marks lost events.
        get_archive: Returns the current archive, if `event_log` may be replaced during the export.

    Raises:
        Problem: The events after `after` were dropped, or some were lost and `across_gaps` is false.
        ArchiveDamaged: The archive is damaged. The iterator raises this too.
    """
    incarnation_first = ((event_log.open_first - 1) >> INCARNATION_BITS << INCARNATION_BITS) + 1
    archive = event_log.archive
    if archive and archive.damage and after + 1 < event_log.first_revision_in_memory:
        raise ArchiveDamaged(archive.damage)  # before the response begins
    oldest = max(_find_chain_start(event_log), 0 if across_restores else incarnation_first)
    if 0 < after < oldest - 1:
        detail = f"the requested records were dropped; the oldest retained revision is {oldest}"
        raise Problem(Code.NO_LONGER_KEPT, detail, first_revision=oldest)
    start = max(after + 1, oldest)
    gaps = _list_gaps(event_log, start, is_allowed=across_gaps)
    before, recent = event_log.copy_blocks_in_memory(start - 1)
    first = recent[0].first if recent else event_log.open_first
    hashes = [before, *(block.hash for block in recent)]
    blocks: Iterable[_ChainedBlock] = zip(hashes, recent, strict=False)
    stored = archive.read_block_from(start) if archive and start < first else None
    if stored is not None and stored[1].first < first:
        get_archive = get_archive or (lambda: event_log.archive)
        blocks = chain(_read_archive(get_archive, stored, before, first, gaps), blocks)
        first = stored[1].first
    if first in gaps:
        first = gaps[first].first
    version = FORMAT_WITH_RESTORES if first < incarnation_first else FORMAT
    version = FORMAT_WITH_GAPS if gaps else version
    head = HeaderLine(version, cluster, first, event_log.last_revision, event_log.head.hex())
    opened = event_log.read(event_log.open_first - 1, max(1, len(event_log.open)))
    opening = UnsealedBlockHeaderLine(event_log.open_first, len(opened), event_log.head.hex())
    return _encode_chunks(head, blocks, gaps, opening, opened)


def _list_gaps(event_log: EventLog, start: int, *, is_allowed: bool) -> dict[int, GapLine]:
    """Return the ranges of lost events from `start` on, keyed by the next revision. Unless `is_allowed`, a gap raises `Problem`."""
    gaps = {
        each.last_revision + 1: GapLine(max(each.first_revision, start), each.last_revision)
        for each in event_log.gaps
        if each.last_revision >= start
    }
    if gaps and not is_allowed:
        gap = gaps[max(gaps)]
        raise Problem(
            Code.NO_LONGER_KEPT,
            f"this node's history has a gap: revisions {gap.first} to {gap.last} were lost to damage. Ask another node, "
            f"export after revision {gap.last}, or use a client that reads export format {FORMAT_WITH_GAPS}",
            first_revision=gap.last + 1,
        )
    return gaps


def _find_chain_start(event_log: EventLog) -> int:
    """Return the oldest revision from which the hash chain reaches the newest event, apart from recorded gaps."""
    archive, first = event_log.archive, event_log.first_revision_in_memory
    if archive is None or (archive.oldest_wall_ms is None and not archive.gaps):
        return first
    is_linked = archive.head == event_log.copy_blocks_in_memory()[0] or any(
        each.last_revision + 1 == first for each in archive.gaps
    )
    if archive.last_revision < first and not is_linked:
        return first
    return min(first, archive.chain_first_revision)


def _read_archive(
    get_archive: Callable[[], EventArchive | None],
    stored: _ChainedBlock,
    last_hash: bytes,
    end: int,
    gaps: Mapping[int, GapLine],
) -> Iterator[_ChainedBlock]:
    """Yield `stored` and the following archived blocks. Stop at the hash `last_hash`, or at a gap that reaches revision `end`."""
    yield stored
    while (block := stored[1]).hash != last_hash and gaps.get(end) != GapLine(
        block.last + 1, end - 1
    ):
        archive = get_archive()
        found = None if archive is None else archive.read_block_from(block.last + 1)
        if found is None or (
            found[0] != block.hash
            and gaps.get(found[1].first) != GapLine(block.last + 1, found[1].first - 1)
        ):
            raise NoLongerKept(f"the events after revision {block.last} were pruned; export again")
        yield (stored := found)


def _encode_chunks(
    head: HeaderLine,
    blocks: Iterable[_ChainedBlock],
    gaps: Mapping[int, GapLine],
    opening: UnsealedBlockHeaderLine,
    opened: list[EventRecord],
) -> Iterator[bytes]:
    def encode_gap_before(revision: int) -> bytes:
        return _encode_lines([gaps[revision]]) if revision in gaps else b""

    yield _encode_lines([head])
    count = len(opened)
    for before, block in blocks:
        records = decode_block(block)
        line = SealedBlockHeaderLine(block.first, len(records), before.hex(), block.hash.hex())
        lines = [line, *map(build_stored_event_view, records)]
        yield encode_gap_before(block.first) + _encode_lines(lines)
        count += len(records)
    last_lines = [opening, *map(build_stored_event_view, opened), ExportEndLine(count)]
    yield encode_gap_before(opening.first) + _encode_lines(last_lines)


prepare_structs(*globals().values())
