"""The `holdfast move` command, which takes the locks and records of one store to another."""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Iterator
from typing import Final

import click

import holdfast
from holdfast.cli import connection, exit_codes
from holdfast.cli.errors import print_error_and_get_exit_code
from holdfast.cli.move import opening, procedure
from holdfast.cli.move.checks import Inventory
from holdfast.cli.move.moving_store import MissingStore, MovingStore
from holdfast.cli.move.stages import MoveRefused
from holdfast.cli.options import json_option, operator_option, wait_option
from holdfast.cli.output import print_error, print_json, print_line
from holdfast.cli.records import periods
from holdfast.cli.records.record_transfer import advise_on_incarnation, find_restore_incarnation
from holdfast.monitoring.health.denials import classify_denial
from holdfast.runtime.durations import format_duration

TWO_CLUSTERS_ADVICE: Final = (
    "TARGET gets the credentials of SOURCE, unless one of --target-ca, --target-cert, --target-key and --target-bearer-file is "
    "given. Then it gets only those"
)


@click.command(short_help="Move the locks and records of a store to another, safely.")
@click.argument("source", envvar="HOLDFAST_MOVE_SOURCE")
@click.argument("target", envvar="HOLDFAST_MOVE_TARGET")
@click.option("--dry-run", is_flag=True, help="Only check both stores, and change neither.")
@wait_option(60, "Seconds to wait for the holders of SOURCE.")
@click.option(
    "--drop-checkpoints",
    is_flag=True,
    help="Move although free keys have checkpoints, which stay behind.",
)
@operator_option
@connection.credential_options
@connection.target_credential_options
@json_option
def move(
    source: str,
    target: str,
    dry_run: bool,
    wait_seconds: float,
    drop_checkpoints: bool,
    operator: str,
    as_json: bool,
) -> None:
    """Seal SOURCE, wait for its holders, copy its records to the empty store TARGET, verify them, and open TARGET.

    Each is the address of SQLite, PostgreSQL or MySQL, or the URLs of a cluster. At most one of the two grants locks at any
    time, so workers may be switched before, during or after the copy. If the command is interrupted, run it again, or call the
    move off with `holdfast unseal SOURCE`.

    The command also waits for the end of lock delays. A holder keeps its lock meanwhile, but gets no further one. Workers of
    0.8.0 are refused with another error than `Sealed`, which on SQLite comes only after the call's timeout.

    To keep passwords out of the list of processes, set HOLDFAST_MOVE_SOURCE and HOLDFAST_MOVE_TARGET instead of the arguments.

    \b
    Exit codes:
      0   the move is finished, or the dry run has found no obstacle
      1   refused, or SOURCE still has holders
      2   invalid arguments, or there is no store at SOURCE
      69  a store did not respond, or an outcome is unknown; repeat
    """
    options = procedure.MoveOptions(operator, wait_seconds, drop_checkpoints)
    with (
        opening.open_store(source, "SOURCE") as old,
        opening.open_store(target, "TARGET", connection.load_target_credentials()) as new,
    ):
        connection.require_existing_store(source, "SOURCE")
        is_new = opening.is_missing(target)
        if not is_new:
            connection.require_existing_store(target, "TARGET")
        if dry_run:
            examined = MissingStore(new) if is_new else new
            with _exit_on_failure(old, new, may_seal=False):
                rehearsal = procedure.rehearse(old, examined, options)
            _print_rehearsal(old, new, rehearsal, is_new=is_new, as_json=as_json)
        else:
            connection.announce_new_store(target)
            with _exit_on_failure(old, new, may_seal=True):
                moved = procedure.move(old, new, options)
            _print_move(old, new, moved, as_json=as_json)


@contextlib.contextmanager
def _exit_on_failure(source: MovingStore, target: MovingStore, *, may_seal: bool) -> Iterator[None]:
    """Print why the block has failed and, if it `may_seal`, which stores are sealed now. Then exit."""
    try:
        with periods.explain_refusal("move a store", "`admin`, `read` and `force` for all keys"):
            yield
    except MoveRefused as refusal:
        for line in str(refusal).splitlines():
            print_error(line)
        code = exit_codes.FAILED
    except holdfast.HoldfastError as error:
        code = print_error_and_get_exit_code(error)
        if source.is_cluster and target.is_cluster and classify_denial(error) is not None:
            print_error(TWO_CLUSTERS_ADVICE)
    except KeyboardInterrupt:
        code = 128 + signal.SIGINT
    else:
        return
    for store in (source, target) if may_seal else ():
        if (notice := _describe_remaining_seal(store)) is not None:
            print_error(notice)
    raise click.exceptions.Exit(code)


def _describe_remaining_seal(store: MovingStore) -> str | None:
    try:
        state = store.pool.client.read_move()
    except holdfast.HoldfastError as error:
        if classify_denial(error) is not None:
            return f"{store.name} denies access, so whether it is sealed is unknown"
        return f"whether {store.name} is sealed is unknown. Run this command again to go on"
    if state is None or state.stage not in ("leaving", "reserved", "receiving"):
        return None
    sealed = f"{store.name} is sealed, and grants nothing until the move is finished"
    if state.stage == "leaving":
        return (
            f"{sealed}. Run the command again to go on, or `holdfast unseal SOURCE` to call it off"
        )
    return f"{sealed}. That keeps workers with its address from repeating work"


def _count_to_json(inventory: Inventory) -> dict[str, int]:
    return {"records": inventory.records, "results": inventory.results, "doubts": inventory.doubts}


def _print_rehearsal(
    source: MovingStore,
    target: MovingStore,
    rehearsal: procedure.Rehearsal,
    *,
    is_new: bool,
    as_json: bool,
) -> None:
    is_finished = rehearsal.start == "finished"
    if as_json:
        locks, delays = rehearsal.holds
        held = [each.key for each in locks] + [each.key for each in delays]
        names = {"source": source.name, "target": target.name, "finished": is_finished}
        print_json({**names, **_count_to_json(rehearsal.inventory), "first_keys_in_use": held})
        return
    if is_finished:
        print_line(f"{source.name} has already moved to {target.name}")
        return
    print_line(f"would move {rehearsal.inventory.describe()} from {source.name} to {target.name}")
    if is_new:
        print_line("would create the target, which does not exist yet")
    if lines := rehearsal.holds.describe():
        print_line("would wait for the keys that are in use then. These are in use now:")
    for line in lines:
        print_line(f"  {line}")
    print_line("this was a dry run; nothing was changed")


def _print_move(
    source: MovingStore, target: MovingStore, moved: procedure.Moved | None, *, as_json: bool
) -> None:
    names = {"source": source.name, "target": target.name, "finished": True}
    if moved is None:
        if as_json:
            print_json(names)
        else:
            print_line(f"{source.name} has already moved to {target.name}; nothing was copied")
        return
    incarnation = find_restore_incarnation(moved.floor) if target.is_cluster else None
    if as_json:
        details = {"floor": moved.floor, "sealed_seconds": moved.sealed_seconds}
        counts = _count_to_json(moved.inventory)
        print_json({**names, **counts, **details, "restore_incarnation_min": incarnation})
        return
    print_line(f"moved and verified {moved.inventory.describe()}")
    print_line(f"{target.name} grants locks now, with fences above {moved.floor}")
    print_line(f"{source.name} stays sealed; give its workers the new address")
    if moved.sealed_seconds is not None:
        print_line(f"no lock could be taken for {format_duration(moved.sealed_seconds)}")
    if incarnation is not None:
        print_line(advise_on_incarnation(incarnation))
