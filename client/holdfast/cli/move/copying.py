"""One pass over the records of both stores, which imports those that the target lacks.

The first pass is the copy, and a pass that finds nothing to import is the verification.
So a move that resumes imports only the rest.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from holdfast.cli.formatting import format_count
from holdfast.cli.move.checks import Inventory, choose_floor
from holdfast.cli.move.comparison import Pair, is_faithful, pair_records
from holdfast.cli.move.moving_store import KEYS_SHOWN_MAX, MovingStore
from holdfast.cli.output import Progress
from holdfast.cli.records.record_file import Block, measure_record
from holdfast.cli.records.record_transfer import import_blocks
from holdfast.table.portable import RECORDS_PER_IMPORT_MAX, MoveState, PortableRecord

EXPIRING_MS: Final = 60_000
"""The retention below which a result may expire between the reads of the two stores. Its absence is then no fault."""


@dataclass(slots=True)
class PassResult:
    """What one pass has found: the source's records, the keys at which the target differed, and the target's fence floor."""

    inventory: Inventory = field(default_factory=Inventory)
    differences: int = 0
    first_keys: list[str] = field(default_factory=list)
    floor: int = 0

    def add_difference(self, key: str) -> None:
        """Count a key at which the stores differ."""
        self.differences += 1
        if len(self.first_keys) < KEYS_SHOWN_MAX:
            self.first_keys.append(key)


def run_pass(
    source: MovingStore, target: MovingStore, move: MoveState, verb: str, total: int | None
) -> PassResult:
    """Import the records that `target` lacks, and raise its fences. Progress is shown as `verb` and a count out of `total`."""
    result, progress = PassResult(), Progress()
    originals, copies = source.read_records(), target.read_records()
    floor = choose_floor(originals.floor, copies.floor)
    of_total = "" if total is None else f" of about {total:,}"

    def list_missing() -> Iterator[PortableRecord]:
        for pair in pair_records(originals.records, copies.records):
            if pair.original is not None:
                result.inventory.add(pair.original)
                count = format_count(result.inventory.records, "record")
                progress.report(f"{verb} {count}{of_total} so far")
            if is_faithful(pair):
                continue
            if not _may_have_expired(pair):
                result.add_difference(pair.key)
            if pair.original is not None:
                yield pair.original

    # The empty batch raises the fences even if no record is missing.
    batches = itertools.chain(
        [()], itertools.batched(list_missing(), RECORDS_PER_IMPORT_MAX, strict=False)
    )
    blocks = (Block([(each, measure_record(each)) for each in batch], floor) for batch in batches)
    for _, imported in import_blocks(target.pool, blocks, "", move.operator, move.id):
        result.floor = max(result.floor, imported.floor)
    return result


def _may_have_expired(pair: Pair) -> bool:
    original, copy = pair.original, pair.copy
    is_absent = copy is None or (copy.result is None and copy.doubt is None)
    return is_absent and original is not None and (original.retain_ms or EXPIRING_MS) < EXPIRING_MS
