"""The `holdfast history` commands, which show, export and verify the log of lock events."""

from __future__ import annotations

import dataclasses
from datetime import datetime
from pathlib import Path
from typing import IO, TYPE_CHECKING, Final

import click

from holdfast import wire
from holdfast.cli import exit_codes
from holdfast.cli.arguments import INPUT_FILE, OUTPUT_FILE, DefaultCommandGroup, TimestampType
from holdfast.cli.connection import connect, endpoints_option
from holdfast.cli.errors import run_coroutine_or_exit
from holdfast.cli.formatting import format_history_event, format_late_write, format_time
from holdfast.cli.options import json_option
from holdfast.cli.output import (
    fail,
    print_fields,
    print_json,
    print_line,
    print_notice,
    print_verified,
    print_warning,
)
from holdfast.cli.streams import divert_report, spool_input, stage_output
from holdfast.verifying import Incomplete, Tampered, verify

if TYPE_CHECKING:
    from holdfast import AsyncClient, HistoryGap
    from holdfast.verifying import Verified


EXIT_GAPS: Final = 3
"""The exit code of `history verify` for a file that has gaps, and no other fault."""

TICK_SECONDS: Final = 0.001
"""The resolution of event times."""


@click.group(
    cls=DefaultCommandGroup,
    default_command="of",
    short_help="Show, export or verify the history of locks.",
)
def history() -> None:
    """Show, export or verify the lock events that the cluster retains.

    \b
      holdfast history KEY --since 2026-11-24T09:00    (or: holdfast history of KEY, for a key named like a command)
      holdfast history export events.jsonl
      holdfast history verify events.jsonl
    """


@history.command("of", short_help="Show the history of a key.")
@click.argument("key")
@click.option(
    "--since",
    type=TimestampType(),
    help="Omit events before this time (UTC unless a zone is given), or older than a duration such as 2h.",
)
@click.option("--until", type=TimestampType(), help="Omit events after this time.")
@endpoints_option
@json_option
def show_key_history(
    key: str, since: datetime | None, until: datetime | None, endpoints: str, as_json: bool
) -> None:
    """Show the events of KEY, oldest first.

    Events are in log order, with timestamps from the leader's clock. Stale writes that a ledger rejected and reported
    are listed last. --json prints one event per line and omits those writes.

    Standard error tells how far back the history reaches, and names its gaps and the holds that extend beyond --since
    or --until.
    """
    run_coroutine_or_exit(_print_history(endpoints, key, since, until, as_json))


async def _print_history(
    endpoints: str, key: str, since: datetime | None, until: datetime | None, as_json: bool
) -> None:
    from holdfast.locks.acquiring.cluster_calls import (
        HISTORY_PAGE_SIZE,  # `--help` loads no network library
    )

    count = 0
    async with connect(endpoints) as client:
        after: int | None = 0
        gaps: dict[HistoryGap, None] = {}
        while after is not None:
            page = await client.history_page(
                key, since=since, until=until, after=after, limit=HISTORY_PAGE_SIZE
            )
            for record in page.records:
                print_json(record.raw) if as_json else print_line(format_history_event(record))
            count, after = count + len(page.records), page.next
            gaps |= dict.fromkeys(page.gaps)
        for gap in gaps:
            print_warning(f"{gap}; events of this key may be missing, which another node may have")
        if count > 0 and as_json:
            return
        page = await client.history_page(key, since=since, until=until, limit=1)
        for late in () if as_json else page.late_writes:
            print_line(format_late_write(late))
        if page.horizon is None:  # there are no events
            if count == 0:
                print_notice(
                    f"no events of this key are recorded since revision {page.first_revision}"
                )
            return
        if count == 0:
            scope = "" if since is None and until is None else " in this time range"
            print_notice(f"no events of this key are recorded{scope}")
        await _print_overlapping_holds(client, key, since, until)
        print_notice(f"the history reaches back to {format_time(page.horizon)}")


async def _print_overlapping_holds(
    client: AsyncClient, key: str, since: datetime | None, until: datetime | None
) -> None:
    """Name the holds that began before the time range or ended after it, which the events within it may not show."""
    if since is not None and since.timestamp() >= TICK_SECONDS:
        page = await client.history_page(
            key, until=since.timestamp() - TICK_SECONDS, before=wire.INTEGER_MAX
        )
        ended = {each.token for each in page.records if each.kind == "ended"}
        for each in reversed(page.records):
            if each.kind == "granted" and each.token not in ended:
                print_notice(f"held since before the range: {format_history_event(each)}")
    if until is not None:
        page = await client.history_page(key, since=until.timestamp() + TICK_SECONDS)
        granted = {each.token for each in page.records if each.kind == "granted"}
        for each in page.records:
            if each.kind == "ended" and each.token not in granted:
                print_notice(f"held until after the range: {format_history_event(each)}")


@history.command("export", short_help="Export all retained events to a file.")
@click.argument("file", type=OUTPUT_FILE)
@click.option(
    "--after", type=click.IntRange(0), default=0, help="Export the events after this revision."
)
@endpoints_option
@json_option
def export(file: Path, after: int, endpoints: str, as_json: bool) -> None:
    """Export all retained events to FILE as JSON Lines, with hashes for verification.

    FILE is created only after the export is complete and verified. If the node has lost events to damage, FILE marks
    the gap, and standard error names it. Only its owner can read FILE.

    \b
    Exit codes:
      0   the file was written
      1   the export failed verification
      69  no node responded, or the transfer was interrupted
    """
    try:
        with stage_output(file) as (out, staged):
            run_coroutine_or_exit(_download_history(endpoints, out, after))
            out.flush()
            found = _verify_or_exit(file, staged)
    except OSError as error:
        fail(f"{file}: {error.strerror or error}", exit_codes.FAILED)
    with divert_report(file):
        _print_verification(file, found, as_json)


async def _download_history(endpoints: str, out: IO[bytes], after: int) -> None:
    async with connect(endpoints) as client:
        async for piece in client.export_history(after=after):
            out.write(piece)


@history.command("verify", short_help="Verify that an exported file is unmodified.")
@click.argument("file", type=INPUT_FILE)
@json_option
def verify_export(file: Path, as_json: bool) -> None:
    """Verify offline that no record of an exported history FILE was changed, removed or inserted.

    Records in the last block are not yet covered by a hash and are counted separately. To detect a completely forged
    hash chain, compare its head with one that you recorded elsewhere, or with `before` in a later export.

    \b
    Exit codes:
      0  the file is intact
      1  verification failed (standard error names the line and the first untrusted revision)
      3  the records are intact, but the file marks a gap; confirm it with `holdfast doctor`
    """
    with spool_input(file) as content:
        found = _verify_or_exit(file, content, as_json)
    _print_verification(file, found, as_json)
    if found.gaps:
        raise SystemExit(EXIT_GAPS)


def _verify_or_exit(file: Path, content: Path, as_json: bool = False) -> Verified:
    try:
        with content.open(encoding="utf-8-sig", errors="surrogateescape") as lines:
            return verify(lines)
    except Incomplete as incomplete:
        return incomplete.found
    except Tampered as tampered:
        if as_json:
            bad = {"line": tampered.line, "block": tampered.block, "reason": tampered.reason}
            print_json({"file": str(file), "ok": False, **bad})
        fail(f"{file}: {tampered}", exit_codes.FAILED)


def _print_verification(file: Path, found: Verified, as_json: bool) -> None:
    fields = dataclasses.asdict(found)
    del fields["gaps"]
    if not found.gaps:
        print_verified(file, fields, as_json=as_json)
    elif as_json:
        print_json({"file": str(file), "ok": False, **fields, "gaps": found.gaps})
    else:
        print_line(f"{file} has a gap; its records are intact")
        print_fields(fields)
    if found.gaps:
        print_warning(f"{Incomplete(found)}; another node may have them")
    if found.uncovered and not as_json:
        print_notice(
            f"the last {found.uncovered} records cannot be verified: no hash covers them yet"
        )
