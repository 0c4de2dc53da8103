"""Prints the tables of `holdfast limits`: the limits in force, and the difference that a change makes."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

from holdfast.cli.output import create_console, create_table, print_line, print_notice
from holdfast.reading.escaping import escape_unprintable

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


def print_limits(view: Mapping[str, Any]) -> None:
    """Print the response of `GET /v1/cluster/limits`."""
    print_line(f"cluster {view['cluster']}, limits at revision {view['revision']}")
    table = create_table("LIMIT", "VALUE", "USED", "%", "", right_aligned=("VALUE", "USED", "%"))
    for each in view["limits"]:
        value, used = each["value"], each["used"]
        percent = "-" if used is None else str(used * 100 // value)
        note = "cache: may be full" if each["cache"] else ""
        if each["label"] != each["limit"]:
            note = f"in metrics: {each['label']}"
        name = escape_unprintable(each["limit"])
        table.add_row(name, _format(value), _format(used), percent, escape_unprintable(note))
    create_console().print(table)
    if not view["changeable"]:
        print_notice(
            "the limits cannot be changed until the upgrade is complete; see `holdfast doctor`"
        )


def print_changes(cluster: str, changes: Sequence[Mapping[str, Any]], *, to_stderr: bool) -> None:
    """Print the old and new values of a change, with a note for each new value that is below the usage."""
    table = create_table("LIMIT", "OLD", "NEW", "USED", right_aligned=("OLD", "NEW", "USED"))
    for each in changes:
        values = (_format(each["old"], "none"), _format(each["new"], "none"), _format(each["used"]))
        table.add_row(escape_unprintable(each["limit"]), *values)
    console = create_console()
    if to_stderr:
        console.file = sys.stderr
    console.print(escape_unprintable(f"cluster {cluster}"), table, sep="\n")
    for each in changes:
        if None not in (each["new"], each["used"]) and each["new"] < each["used"]:
            console.print(escape_unprintable(_explain_limit_below_usage(each)))


def _explain_limit_below_usage(change: Mapping[str, Any]) -> str:
    effect = "Nothing is dropped, but requests for more are refused until the usage has fallen"
    if change["cache"] or change["limit"] == "unclean_max":
        effect = "Nothing is dropped now, but the oldest entries give way to new ones"
    return f"note: the new {change['limit']} is below the usage of {change['used']:,}. {effect}."


def _format(number: int | None, missing: str = "-") -> str:
    return missing if number is None else f"{number:,}"
