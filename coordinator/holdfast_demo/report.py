"""The final report of the demo: the faults, both sets of books, the orders and the checks. It fits 80 columns."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from holdfast_demo.faults import Fault, Step
from holdfast_demo.provider import KEY_SECONDS
from holdfast_demo.reconciliation import Status, add_up

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from rich.console import Console, RenderableType

    from holdfast_demo.reconciliation import Finding, Sum
    from holdfast_demo.summary import Summary

LISTED_MAX: Final = 8
"""Maximum orders printed per list of the report; `--json` includes all."""


def show_summary(console: Console, summary: Summary) -> None:
    """Print the final report of the demo."""
    sections: dict[str, Iterable[RenderableType]] = {
        "Faults": _faults(summary),
        "Books: amounts in minor units (number of entries)": [_books(summary)],
        "Orders": _orders(summary),
        "Equal partial refunds of one payment, for example": _list(_equal_refunds(summary)),
        "In doubt: blocked until recover succeeds or an operator runs `holdfast resolve`": _list(
            summary.in_doubt
        ),
        "Violations": _list(summary.violations),
        "Checks": (
            Text(f"kept    {text}", "green") if kept else Text(f"BROKEN  {text}", "bold red")
            for text, kept in summary.promises.items()
        ),
    }
    for title, content in sections.items():
        if parts := list(content):
            console.print(Text(f"\n{title}", "bold"))
            for part in parts:
                console.print(Padding.indent(part, 2))


def _faults(summary: Summary) -> Iterator[RenderableType]:
    scene = summary.scene
    counts = {step: [scene.faults[step, fault] for fault in Fault] for step in Step}
    rows = [(step, *row) for step, row in counts.items() if any(row)]
    yield _table(("handler interrupted", *Fault), rows)
    yield Text(
        f"provider: {summary.provider_timeouts} timeouts after moving money; idempotency keys last {KEY_SECONDS} s"
    )
    yield Text(
        f"queue:    {scene.messages} messages for {len(summary.findings)} orders, and {scene.redelivered} redeliveries"
    )
    yield Text(
        f"cluster:  leader {scene.leader_killed} killed; longest time without a grant {scene.gaps.longest_seconds:.1f} s"
    )
    if scene.frozen is not None:
        yield Text(
            f"worker:   {scene.frozen.worker} frozen past its lease, after charging and before booking"
        )


def _books(summary: Summary) -> Table:
    def cell(entries: Sum) -> str:
        return f"{entries.amount} ({entries.count})" if entries.count else "-"

    rows = [
        (
            f"{'charges' if total.action == 'collect' else 'refunds'} {total.currency}",
            *map(cell, (total.provider, total.ledger, total.in_doubt)),
            total.unexplained,
        )
        for total in add_up(summary.findings)
    ]
    return _table(("", "provider", "ledger", "in doubt", "unexplained"), rows)


def _orders(summary: Summary) -> Iterator[RenderableType]:
    counts = Counter((each.status, each.message.action) for each in summary.findings)
    rows = [(status, counts[status, "collect"], counts[status, "refund"]) for status in Status]
    yield _table(("", "collects", "refunds"), [row for row in rows if any(row[1:])])
    if recovered := len(summary.scene.recovered):
        yield Text(f"interrupted orders that recover found at the provider: {recovered}")
    yield Text(f"repeated messages answered with the stored result: {summary.scene.already_done}")


def _equal_refunds(summary: Summary) -> list[Finding]:
    """Return the first two refunds that differ only in their id, if there are any."""
    seen: dict[tuple[str, int], Finding] = {}
    for each in summary.findings:
        if each.message.action == "refund" and each.status is Status.ONCE:
            first = seen.setdefault((each.message.payment, each.message.amount), each)
            if first is not each:
                return [first, each]
    return []


def _list(findings: Sequence[Finding]) -> Iterator[Text]:
    for each in findings[:LISTED_MAX]:
        message = each.message
        yield Text(
            f"{message.order} (amount {message.amount}, {message.currency}): "
            f"{len(each.provider)} at the provider, {len(each.ledger)} in the ledger",
            "bold red" if each.status.is_violation else "",
        )
    if len(findings) > LISTED_MAX:
        yield Text(f"and {len(findings) - LISTED_MAX} more; --json lists all")


def _table(headings: Sequence[str], rows: Iterable[Sequence[object]]) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim")
    for index, heading in enumerate(headings):
        table.add_column(heading, justify="right" if index else "left", overflow="fold")
    for row in rows:
        table.add_row(*(Text(str(cell)) for cell in row))
    return table
