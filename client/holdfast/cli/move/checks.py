"""The checks before a move seals its source. They only read, so they are also the whole of a dry run."""

from __future__ import annotations

from dataclasses import dataclass

from holdfast import wire
from holdfast.cli.formatting import format_count
from holdfast.cli.move.moving_store import MovingStore
from holdfast.cli.move.stages import MoveRefused
from holdfast.cli.output import Progress
from holdfast.table.portable import HIGH_FLOOR_ADVICE, PortableRecord
from holdfast.table.rules.validation import check_portable_record


@dataclass(slots=True)
class Inventory:
    """The counts of a store's records."""

    records: int = 0
    results: int = 0
    result_bytes: int = 0
    doubts: int = 0
    generations: int = 0

    def add(self, record: PortableRecord) -> None:
        """Count `record`."""
        self.records += 1
        self.results += record.result is not None
        self.result_bytes += len((record.result or "").encode())
        self.doubts += record.doubt is not None
        self.generations += record.generation is not None

    def describe(self) -> str:
        """Return the counts as a phrase."""
        return f"{format_count(self.records, 'record')} ({self.results:,} with a result, {self.doubts:,} in doubt or pending)"


def require_unused(target: MovingStore) -> None:
    """Refuse a target that has a record or a holder. Its workers may have repeated work, which a move must not hide."""
    if (record := next(target.read_records().records, None)) is not None:
        raise MoveRefused(
            f"{target.name} already has records, such as that of {record.key!r}. Move into a new, empty store. To merge two "
            "stores, use `holdfast records export` and `import`"
        )
    if locks := target.read_holds().locks:
        raise MoveRefused(
            f"{target.name} is in use: {locks[0].key!r} is locked. Stop its workers, or move into a new, empty store"
        )


def take_inventory(source: MovingStore) -> Inventory:
    """Count the records of `source`, and refuse one that no store would import."""
    inventory, progress = Inventory(), Progress()
    for record in source.read_records().records:
        if (refusal := check_portable_record(record, "")) is not None:
            raise MoveRefused(
                f"the record of {record.key!r} cannot be moved: {refusal.field}: {refusal.detail}. Between clusters, "
                "use `holdfast backup` and `holdfast restore` instead"
            )
        inventory.add(record)
        progress.report(f"checked {format_count(inventory.records, 'record')} so far")
    return inventory


def require_room(target: MovingStore, inventory: Inventory) -> None:
    """Refuse a target whose limits are too low for the records."""
    needs = {
        "done_max": inventory.results + inventory.doubts,
        "done_bytes_max": inventory.result_bytes,
        "in_doubt_max": max(inventory.doubts, inventory.generations),
    }
    for limit, usage in target.read_usage().items():
        if needs.get(limit, 0) > usage.maximum:
            raise MoveRefused(
                f"the records need {limit} of at least {needs[limit]:,}, but {target.name} has {usage.maximum:,}. Raise that "
                "limit with `holdfast limits`"
            )


def choose_floor(source_floor: int, target_floor: int) -> int:
    """Return the floor to import, so that the target's fences are above all those of the source."""
    if source_floor <= wire.IMPORTED_FLOOR_MAX:
        return source_floor
    if source_floor <= target_floor:
        return 0
    raise MoveRefused(f"the source's fence floor is {source_floor}, but {HIGH_FLOOR_ADVICE}")


def require_no_checkpoints(source: MovingStore) -> None:
    """Refuse a source whose free keys have checkpoints. No store imports those, so their next holders would start afresh."""
    usage = source.read_usage().get("checkpoints_max")
    if usage is None or not usage.used:
        return
    held = sum(each.checkpoint is not None for each in source.read_holds().locks if each.holders)
    if usage.used > held:
        raise MoveRefused(
            f"{source.name} has the checkpoints of {format_count(usage.used - held, 'key')}, which a move cannot copy. Let "
            "workers finish those keys, or add --drop-checkpoints. Between clusters, `holdfast backup` and `restore` keep them"
        )
