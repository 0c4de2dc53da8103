"""The `holdfast closed` command, which lists keys that cannot be acquired."""

from __future__ import annotations

import asyncio
import dataclasses
import shlex
from collections import Counter
from datetime import datetime
from pathlib import Path
from typing import Final, Literal

import click

import holdfast
from holdfast import wire
from holdfast.cli.arguments import OUTPUT_FILE, TimestampType
from holdfast.cli.closed_keys.closed_writers import (
    CsvWriter,
    JsonWriter,
    ListedKey,
    ListWriter,
    TableWriter,
    TerminalWriter,
    WorkbookWriter,
)
from holdfast.cli.closed_keys.key_history import CONCURRENT_REQUESTS, KeyHistory
from holdfast.cli.connection import call_client_or_exit, endpoints_option
from holdfast.cli.formatting import describe_state, format_count, format_time, is_import_event
from holdfast.cli.layout import find_terminal_width
from holdfast.cli.options import after_option, json_option
from holdfast.cli.output import Progress, print_error, print_notice
from holdfast.cli.prefix_hint import print_hint_if_pattern
from holdfast.protocol.decoding import RawItems, decode_response
from holdfast.results.records import to_unix_ms

CLOSING_EVENTS_MAX: Final = 4
"""The newest events of a done key that are searched for the one that closed it. A done key gets no further grants."""


@dataclasses.dataclass(frozen=True, slots=True)
class _Query:
    """The filters of `holdfast closed`. `needs_done_times` asks to read from the history who completed each done key, and when."""

    prefix: str
    by: Literal["delay", "in_doubt", "pending", "done", "declined"] | None
    since: datetime | None
    until: datetime | None
    limit: int | None
    after: str | None
    needs_done_times: bool

    @property
    def has_time_range(self) -> bool:
        return self.since is not None or self.until is not None

    def may_include(self, moment: datetime | None) -> bool:
        """Return whether `moment` lies between `since` and `until`. An unknown time (None) counts as a match."""
        return moment is None or (self.since or moment) <= moment <= (self.until or moment)


@click.command(short_help="List keys that are in doubt, pending, done or delayed.")
@click.argument("prefix", default="")
@click.option(
    "--by",
    type=click.Choice(["delay", "in_doubt", "pending", "done", "declined"]),
    help="List only the keys that are closed for this reason. in_doubt includes overdue keys, and done includes declined ones, "
    "and declined includes reversed payments.",
)
@click.option(
    "--since",
    type=TimestampType(),
    help="Omit keys closed before this time (UTC unless a zone is given), or longer ago than a duration such as 2h.",
)
@click.option("--until", type=TimestampType(), help="Omit keys closed after this time.")
@click.option(
    "--limit", type=click.IntRange(1), help="Maximum number of keys to list (default: all)."
)
@after_option
@click.option(
    "--csv",
    "as_csv",
    is_flag=True,
    help="Print CSV, which `holdfast resolve --from` takes back.",
)
@click.option(
    "--xlsx",
    "workbook",
    type=OUTPUT_FILE,
    metavar="FILE",
    help="Write a new workbook for `holdfast resolve --from`. Unlike CSV, it keeps long numbers and leading zeros.",
)
@endpoints_option
@json_option
def closed(
    prefix: str,
    by: Literal["delay", "in_doubt", "pending", "done", "declined"] | None,
    since: datetime | None,
    until: datetime | None,
    limit: int | None,
    after: str | None,
    as_csv: bool,
    workbook: Path | None,
    endpoints: str,
    as_json: bool,
) -> None:
    """List all keys under PREFIX that cannot be acquired: in doubt, pending, done, declined, or delayed after a holder died.

    A key stays in doubt until the `recover` of its `once` handler settles it (see `holdfast reconcile`), or until `holdfast
    resolve` reopens it or marks it done. For a payment, RESULT, BOOKED and NEXT STEP tell how far it has come. Standard error
    gives the total.

    A terminal shows the details of a key below its row, and cuts a long result of `once`, which `holdfast show KEY` prints in full.
    A file or a pipe gets one line for each key, with all columns.

    HOLDER and SINCE tell who closed a key, and when. For done keys they take a request each, and are looked up only with --csv,
    --xlsx, --since, --until or --by declined. A key whose time is unknown passes every time filter.

    \b
      holdfast closed payments/ --by in_doubt --since 12h --xlsx doubt.xlsx

    \b
    Exit codes:
      0   the list is complete, or was cut by --limit
      1   the request was rejected, or the workbook cannot be written
      2   invalid arguments
      69  no node responded; a list that broke off is marked as incomplete
    """
    _check_one_format({"--csv": as_csv, "--xlsx": workbook is not None, "--json": as_json})
    _check_time_range(since, until)
    is_for_resolve = as_csv or workbook is not None
    needs_done_times = is_for_resolve or by == "declined" or since is not None or until is not None
    query = _Query(prefix, by, since, until, limit, after, needs_done_times)
    writer: ListWriter
    if as_csv:
        writer = CsvWriter()
    elif as_json:
        writer = JsonWriter()
    elif workbook is not None:
        writer = WorkbookWriter(workbook)
    elif (width := find_terminal_width()) is not None:
        writer = TerminalWriter(width, has_done_times=needs_done_times)
    else:
        writer = TableWriter(has_done_times=needs_done_times)
    listing = _Listing(query, writer)
    try:
        following = call_client_or_exit(endpoints, listing.print_pages)
    except click.exceptions.Exit, KeyboardInterrupt:
        listing.break_off()
        raise
    listing.finish(following, as_json=as_json)
    if not listing.states and after is None:
        print_hint_if_pattern(prefix)


def _check_one_format(formats: dict[str, bool]) -> None:
    chosen = [option for option, is_chosen in formats.items() if is_chosen]
    if len(chosen) > 1:
        raise click.UsageError(f"{' and '.join(chosen)} cannot be combined")


def _check_time_range(since: datetime | None, until: datetime | None) -> None:
    if since is not None and until is not None and since > until:
        raise click.UsageError(
            f"--since ({format_time(since)}) is after --until ({format_time(until)}); swap them"
        )


class _Listing:
    """Fetches and prints the keys that match a `holdfast closed` query, page by page, and counts them by state."""

    def __init__(self, query: _Query, writer: ListWriter) -> None:
        self._query = query
        self._writer = writer
        self._page_size = wire.LIST_LIMIT_MAX
        self._progress = Progress()
        self._read_count = 0
        self.states: Counter[str] = Counter()
        self.undated_count = 0

    async def print_pages(self, client: holdfast.AsyncClient) -> str | None:
        """Print the matching keys. Return the `--after` value for the rest if `--limit` has cut the list short, or else None."""
        query, history, after = self._query, KeyHistory(client), self._query.after
        while True:
            room = None if query.limit is None else query.limit - self.states.total()
            is_filtered = query.has_time_range or query.by == "declined"
            page = await self._read_page(client, after, None if is_filtered else room)
            received = decode_response(page.raw, RawItems).closed or ()
            rows = list(map(ListedKey, page.closed, received, strict=False))
            if query.by == "declined":
                rows = [each for each in rows if each.closed.error is not None]
            if query.needs_done_times:
                rows = await self._add_done_times(history, rows)
            rows = [each for each in rows if query.may_include(each.closed.ended_at)]
            self._print(rows[:room])
            if room is not None and len(rows) >= room:
                return page.next if len(rows) == room else rows[room - 1].closed.key
            if page.next is None:
                return None
            after = page.next
            self._read_count += len(page.closed)
            self._report_progress()

    def finish(self, following: str | None, *, as_json: bool) -> None:
        """End the list, and print its notices. A list in JSON contains its total and the cursor `following` itself."""
        self._writer.finish(self.states.total(), following)
        if not as_json:
            print_notice(_format_total(self.states, is_cut=following is not None))
        if self.undated_count:
            undated = format_count(self.undated_count, "key")
            notice = f"the store has no record of who closed {undated}, or when"
            if self._query.has_time_range:
                notice += "; they are listed regardless of --since and --until"
            print_notice(notice)
        if following is not None and not as_json:
            print_notice(f"more keys are available; continue with --after {shlex.quote(following)}")

    def break_off(self) -> None:
        """Mark the list as incomplete, if it has any keys yet."""
        if self.states:
            self._writer.break_off()
            listed = format_count(self.states.total(), "key")
            print_error(f"the list is INCOMPLETE: it broke off after {listed}; list them again")

    async def _read_page(
        self, client: holdfast.AsyncClient, after: str | None, room: int | None
    ) -> holdfast.ClosedPage:
        by = "done" if self._query.by == "declined" else self._query.by
        while True:
            size = min(self._page_size, room or self._page_size)
            try:
                return await client.closures(self._query.prefix, by=by, limit=size, after=after)
            except holdfast.BadRequest as refusal:
                if refusal.field != "limit" or size == 1:
                    raise
                self._page_size = size // 2  # the node allows fewer

    async def _add_done_times(self, history: KeyHistory, rows: list[ListedKey]) -> list[ListedKey]:
        dated: list[ListedKey] = []
        for start in range(0, len(rows), CONCURRENT_REQUESTS):
            batch = rows[start : start + CONCURRENT_REQUESTS]
            dated += await asyncio.gather(*(_add_done_time(history, each) for each in batch))
            self._report_progress(len(dated))
        return dated

    def _print(self, rows: list[ListedKey]) -> None:
        if rows:
            self._writer.write(rows)
        for each, _ in rows:
            self.states[describe_state(each)] += 1
            is_time_expected = each.result is None or self._query.needs_done_times
            self.undated_count += is_time_expected and each.ended_at is None

    def _report_progress(self, more: int = 0) -> None:
        self._progress.report(f"read {format_count(self._read_count + more, 'key')} so far")


async def _add_done_time(history: KeyHistory, row: ListedKey) -> ListedKey:
    """Return `row` with the owner that completed the key and the completion time added, if the history still has that event."""
    closed = row.closed
    if closed.result is None or closed.ended_at is not None:
        return row
    for event in await history.read_newest(closed.key, CLOSING_EVENTS_MAX):
        if is_import_event(event):
            break  # the work was done earlier, in another store
        if event.marked_done or (event.kind == "ended" and event.token == closed.token):
            owner, context = (
                (event.operator, None) if event.marked_done else (event.owner, event.context)
            )
            return ListedKey(
                dataclasses.replace(closed, owner=owner, context=context, ended_at=event.at),
                {
                    **row.raw,
                    "owner": owner,
                    "context": context,
                    "ended_wall_ms": to_unix_ms(event.at),
                },
            )
    return row


def _format_total(states: Counter[str], *, is_cut: bool) -> str:
    total = f"{format_count(states.total(), 'key')} {'listed' if is_cut else 'in total'}"
    parts = ", ".join(f"{count:,} {state}" for state, count in states.most_common())
    return f"{total}: {parts}" if parts else total
