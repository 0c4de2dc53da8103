"""The `holdfast explain` command, which shows a lock's holders and what blocks each waiter."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import click

import holdfast
from holdfast.cli import formatting
from holdfast.cli.closed_keys.key_history import KeyHistory
from holdfast.cli.connection import call_client_or_exit, endpoints_option
from holdfast.cli.lock_details import print_lock_details
from holdfast.cli.options import json_option
from holdfast.cli.output import print_json, print_line

EVENTS_SEARCHED_MAX: Final = 100
"""The newest events of a key that are searched for its import. Each later lookup has added two."""


@click.command(short_help="Explain who holds a lock and what blocks each waiter.")
@click.argument("key")
@endpoints_option
@json_option
def explain(key: str, endpoints: str, as_json: bool) -> None:
    """Show the holders of KEY, what blocks each waiter, the last holder, and past wait and hold times."""
    explanation, imported = call_client_or_exit(endpoints, lambda client: _read(client, key))
    if as_json:
        print_json(explanation.raw)
        return
    print_lock_details(explanation.lock, _format_explanation(explanation, imported))
    closed = explanation.lock.closed
    if closed is not None and closed.by in ("in_doubt", "pending"):
        for line in formatting.format_in_doubt_advice(closed):
            print_line(line)


def _format_explanation(
    explanation: holdfast.Explanation, imported: holdfast.Record | None
) -> Iterator[str]:
    yield from formatting.format_lock(explanation.lock)
    for holder in explanation.lock.holders:
        yield f"  token {holder.token} has been held for {holder.held:.1f} s"
    for place, (waiter, blockers) in enumerate(explanation.waits_for, start=1):
        yield f"  {place}. has waited {waiter.waited:.1f} s, for:"
        for each in blockers:
            name = formatting.format_owner(each.owner, each.session_ref, each.context)
            yield f"       {each.key}, token {each.token} of {name}"
    if imported is not None:
        yield f"  {formatting.format_import(imported)} at {formatting.format_time(imported.at)}"
    if explanation.last_end is not None:
        yield f"  {formatting.format_last_hold(explanation.last_end)}"
    if explanation.grants or explanation.last_end is None:
        yield f"  {format_grant_statistics(explanation)}"
    if explanation.horizon is not None:
        yield f"  the history reaches back to {formatting.format_time(explanation.horizon)}"
    for late in explanation.late_writes:
        yield f"  {formatting.format_late_write(late)}"


async def _read(
    client: holdfast.AsyncClient, key: str
) -> tuple[holdfast.Explanation, holdfast.Record | None]:
    """Fetch the explanation of `key` and, if the key's record was imported from another store, the history event of that import."""
    explanation = await client.explain(key)
    closed, last_end = explanation.lock.closed, explanation.last_end
    if closed is None or (last_end is not None and last_end.token == closed.token):
        return explanation, None
    events = await KeyHistory(client).read_newest(key, EVENTS_SEARCHED_MAX)
    imports = (each for each in events if formatting.is_import_event(each))
    return explanation, next((each for each in imports if each.token == closed.token), None)


def format_grant_statistics(explanation: holdfast.Explanation) -> str:
    """Format a lock's number of grants with their median and longest wait and hold times."""
    since = f"revision {explanation.since}"
    if explanation.since_time is not None:
        since = formatting.format_time(explanation.since_time)
    if not explanation.grants:
        return f"no grants of this key are recorded since {since}"
    grants = "1 grant" if explanation.grants == 1 else f"{explanation.grants} grants"
    text = f"{grants} since {since}"
    if explanation.waited is not None:
        text += f"; waited {explanation.waited.median:.3f} s (median), {explanation.waited.longest:.3f} s at most"
    if explanation.held is not None:
        text += f"; held {explanation.held.median:.3f} s (median), {explanation.held.longest:.3f} s at most"
    return text
