"""The order of a move's steps. The package's docstring has the rule that this order keeps."""

from __future__ import annotations

import secrets
from dataclasses import dataclass
from typing import Final, NamedTuple, cast

from msgspec.structs import replace

from holdfast.cli.formatting import format_count
from holdfast.cli.move import checks, stages
from holdfast.cli.move.copying import PassResult, run_pass
from holdfast.cli.move.drain import drain
from holdfast.cli.move.inheritance import inherit_periods
from holdfast.cli.move.moving_store import Holds, MovingStore
from holdfast.cli.move.stages import MoveRefused
from holdfast.cli.output import print_notice
from holdfast.runtime.boot_clock import boot_seconds
from holdfast.table.portable import MoveState

PASSES_MAX: Final = 4
"""A copy and a verification, and both once more after a failover of either store."""


class Seals(NamedTuple):
    """The states of two sealed stores."""

    source: MoveState
    target: MoveState


class Moved(NamedTuple):
    """The verified records of a move, and the floor of the target's fences."""

    inventory: checks.Inventory
    floor: int
    sealed_seconds: float | None = None
    """For how long neither store has granted. A run that resumes does not know that."""


class Rehearsal(NamedTuple):
    """What a move would copy, and whom it would wait for."""

    start: stages.Start
    inventory: checks.Inventory
    holds: Holds


@dataclass(frozen=True, slots=True)
class MoveOptions:
    """The operator's choices for one move."""

    operator: str
    wait_seconds: float
    drops_checkpoints: bool = False


def rehearse(source: MovingStore, target: MovingStore, options: MoveOptions) -> Rehearsal:
    """Make the checks of a move, and change neither store."""
    start = stages.choose_start(source.read_side(), target.read_side())
    source.check_rights()
    target.check_rights()
    if start in ("begin", "reserve_again"):
        checks.require_unused(target)
    return Rehearsal(start, _check_source(source, target, options), source.read_holds())


def move(source: MovingStore, target: MovingStore, options: MoveOptions) -> Moved | None:
    """Move `source` to `target`, or resume that. Return None if the move was finished already.

    Raises:
        MoveRefused: A check has failed, holders remain, or another command has changed a store.
    """
    source_side, target_side = source.read_side(), target.read_side()
    start = stages.choose_start(source_side, target_side)
    if start == "begin":
        source.check_rights()
        move_id = secrets.token_hex(16)
        reserved = _reserve(source, target, target_side.state, move_id, options.operator)
        total = _check_source(source, target, options).records
        seal = MoveState(move_id, "leaving", target.name, options.operator)
        seal = source.change(source_side.state, seal)
        print_notice(f"sealed {source.name}; no lock can be taken until the move is finished")
        sealed_at = boot_seconds()
        moved = _finish(source, target, Seals(seal, reserved), options, total)
        return moved._replace(sealed_seconds=boot_seconds() - sealed_at)
    seal = cast("MoveState", source_side.state)
    if start == "finished":
        source.change(seal, replace(seal, stage="left"))  # a failover may have undone that
        target.finish_opening(cast("MoveState", target_side.state))
        return None
    print_notice(f"resuming the move from {source.name}, which is sealed")
    if start == "reserve_again":
        reserved = _reserve(source, target, target_side.state, seal.id, options.operator)
    else:
        reserved = cast("MoveState", target_side.state)
    return _finish(source, target, Seals(seal, reserved), options, None)


def _finish(
    source: MovingStore, target: MovingStore, seals: Seals, options: MoveOptions, total: int | None
) -> Moved:
    """Drain, copy and verify two sealed stores, and open the target. `total` is the expected number of records."""
    drain(source, seals.source, options.wait_seconds)
    if not options.drops_checkpoints:
        checks.require_no_checkpoints(source)
    receiving = target.change(seals.target, replace(seals.target, stage="receiving"))
    verified = _copy_until_verified(source, target, seals.source, options, total)
    inherit_periods(source, target, seals.source.id, options.operator)
    source.change(seals.source, replace(seals.source, stage="left"))
    target.change(receiving, replace(receiving, stage="arrived"))
    return Moved(verified.inventory, verified.floor)


def call_off(store: MovingStore, operator: str) -> MoveState | None:
    """Let `store` grant again after an unfinished move. Return the seal that it had, or None if it had none."""
    side = store.read_side()
    if side.state is None:
        return None
    if not side.state.is_sealed:
        store.finish_opening(side.state)
        return None
    stages.check_calling_off(side)
    store.change(side.state, replace(side.state, stage="called_off", operator=operator))
    return side.state


def _reserve(
    source: MovingStore, target: MovingStore, state: MoveState | None, move_id: str, operator: str
) -> MoveState:
    """Seal the unused `target`, whose state is `state`, and return its seal."""
    checks.require_unused(target)
    reserved = target.change(state, MoveState(move_id, "reserved", source.name, operator))
    try:
        if source.read_side().state == reserved:
            raise stages.refuse_same_store(source.name)
        checks.require_unused(target)  # a worker may have come just before the seal
    except MoveRefused:
        target.change(reserved, replace(reserved, stage="called_off"))
        raise
    return reserved


def _check_source(
    source: MovingStore, target: MovingStore, options: MoveOptions
) -> checks.Inventory:
    """Check that `target` can take everything that `source` has now, and return the counts of its records."""
    checks.choose_floor(source.read_records().floor, target.read_records().floor)
    if not options.drops_checkpoints:
        checks.require_no_checkpoints(source)
    inventory = checks.take_inventory(source)
    checks.require_room(target, inventory)
    return inventory


def _copy_until_verified(
    source: MovingStore,
    target: MovingStore,
    seal: MoveState,
    options: MoveOptions,
    total: int | None,
) -> PassResult:
    """Make passes until one finds the stores equal, and the source has stayed idle and sealed through it."""
    move = replace(seal, operator=options.operator)
    for number in range(PASSES_MAX):
        result = run_pass(source, target, move, "verified" if number else "copied", total)
        total = result.inventory.records
        was_disturbed = drain(source, seal, options.wait_seconds)
        if number and not result.differences and not was_disturbed:
            return result
    if not result.differences:
        raise MoveRefused(f"{source.name} has failed over again and again during the copy")
    raise MoveRefused(
        f"the stores differ at {format_count(result.differences, 'key')}, such as {', '.join(map(repr, result.first_keys))}. "
        f"The records of {source.name} have changed since they were copied, as in a failover, and a copy is never overwritten. "
        "Call the move off, and move into a new, empty store"
    )
