"""The final report of the demo: the faults, both sets of books, the orders and the checks. It fits 80 columns."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from holdfast_demo.faults import Fault, Step
from holdfast_demo.provider.provider_rules import IDEMPOTENCY_KEY_TTL_SECONDS
from holdfast_demo.reconciliation import Status, compute_totals

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from rich.console import Console, RenderableType

    from holdfast_demo.output.summary import Summary
    from holdfast_demo.reconciliation import CountAndAmount, ReconciledOrder

LISTED_ORDERS_MAX: Final = 8
"""Maximum orders printed per list of the report; `--json` includes all."""

_TOTAL_LABELS: Final = {"collect": "charges", "refund": "refunds", "bounce": "bounces"}


def show_summary(console: Console, summary: Summary) -> None:
    """Print the final report of the demo."""
    sections: dict[str, Iterable[RenderableType]] = {
        "Faults": _render_faults(summary),
        "Books: amounts in minor units (number of entries)": [_render_totals(summary)],
        "Orders": _render_order_status_counts(summary),
        "Equal partial refunds of one payment, for example": _render_order_details(
            _find_refunds_equal_except_id(summary)
        ),
        "Still in doubt or pending: nothing has finished these orders": _render_order_details(
            summary.in_doubt
        ),
        "Violations": _render_order_details(summary.violations),
        "Checks": (
            Text(f"kept    {text}", "green") if kept else Text(f"BROKEN  {text}", "bold red")
            for text, kept in summary.checks.items()
        ),
    }
    for title, content in sections.items():
        if parts := list(content):
            console.print(Text(f"\n{title}", "bold"))
            for part in parts:
                console.print(Padding.indent(part, 2))


def _render_faults(summary: Summary) -> Iterator[RenderableType]:
    state, statement, webhooks = summary.state, summary.statement, summary.state.webhooks
    counts = {step: [state.faults[step, fault] for fault in Fault] for step in Step}
    rows = [(step, *row) for step, row in counts.items() if any(row)]
    yield _render_table(("handler interrupted", *Fault), rows)
    yield Text(
        f"provider: {statement.timeouts} timeouts after acting; idempotency keys last {IDEMPOTENCY_KEY_TTL_SECONDS} s"
    )
    if pending := statement.pending_succeeded + statement.pending_failed:
        yield Text(
            f"          {pending} charges were pending, of which {statement.pending_failed} failed"
        )
    if webhooks.sent:
        yield Text(
            f"webhooks: {webhooks.sent} sent; {webhooks.raced} raced the call, "
            f"{webhooks.repeated} came twice, {webhooks.lost} were lost"
        )
    yield Text(
        f"queue:    {state.messages} messages for {len(summary.findings)} orders, and {state.redelivered} redeliveries"
    )
    if state.lost:
        before, after = summary.lost_messages.values()
        yield Text(
            f"          lost in a crash: {before} orders before the provider call, {after} after it"
        )
    yield Text(
        f"cluster:  leader {state.leader_killed} killed; longest time without a grant {state.gaps.longest_seconds:.1f} s"
    )
    if state.frozen is not None:
        yield Text(
            f"worker:   {state.frozen.worker} frozen past its lease, after charging and before booking"
        )


def _render_totals(summary: Summary) -> Table:
    def cell(entries: CountAndAmount) -> str:
        return f"{entries.amount} ({entries.count})" if entries.count else "-"

    rows = [
        (
            f"{_TOTAL_LABELS[total.action]} {total.currency}",
            *map(cell, (total.provider, total.ledger, total.in_doubt)),
            total.unexplained_amount,
        )
        for total in compute_totals(summary.findings)
    ]
    return _render_table(("", "provider", "ledger", "in doubt", "unexplained"), rows)


def _render_order_status_counts(summary: Summary) -> Iterator[RenderableType]:
    counts = Counter((each.status, each.message.action) for each in summary.findings)
    rows = [(status, counts[status, "collect"], counts[status, "refund"]) for status in Status]
    yield _render_table(("", "collects", "refunds"), [row for row in rows if any(row[1:])])
    state = summary.state
    details = {
        "orders that a lookup found at the provider": len(state.recovered),
        "orders booked by a webhook": state.booked_by_webhook,
        "orders booked by reconcile": state.booked_by_reconcile,
        "refunds that overtook their charge and were paid later": summary.early_refunds_paid,
        "repeated messages answered with the stored result": state.already_done,
    }
    yield from (Text(f"{text}: {count}") for text, count in details.items() if count)


def _find_refunds_equal_except_id(summary: Summary) -> list[ReconciledOrder]:
    """Return the first two refunds that differ only in their id, if there are any."""
    seen: dict[tuple[str, int], ReconciledOrder] = {}
    for each in summary.findings:
        if each.message.action == "refund" and each.status is Status.ONCE:
            first = seen.setdefault((each.message.payment, each.message.amount), each)
            if first is not each:
                return [first, each]
    return []


def _render_order_details(findings: Sequence[ReconciledOrder]) -> Iterator[Text]:
    for each in findings[:LISTED_ORDERS_MAX]:
        message = each.message
        yield Text(
            f"{message.order} (amount {message.amount}, {message.currency}): "
            f"{len(each.provider)} at the provider, {len(each.ledger)} in the ledger{_describe_difference(each)}",
            "bold red" if each.status.is_violation else "",
        )
    if len(findings) > LISTED_ORDERS_MAX:
        yield Text(f"and {len(findings) - LISTED_ORDERS_MAX} more; --json lists all")


def _describe_difference(finding: ReconciledOrder) -> str:
    """Return a remark if the ledger and the provider disagree on a payment's reversal or reference, or else an empty string."""
    for at_provider, in_ledger in zip(finding.provider[:1], finding.ledger, strict=False):
        if at_provider.reversed != in_ledger.reversed:
            return "; bounced, not reversed" if at_provider.reversed else "; reversed in error"
        if finding.status is Status.MISMATCH and at_provider.reference != in_ledger.reference:
            return "; the references differ"
    return ""


def _render_table(headings: Sequence[str], rows: Iterable[Sequence[object]]) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim")
    for index, heading in enumerate(headings):
        table.add_column(heading, justify="right" if index else "left", overflow="fold")
    for row in rows:
        table.add_row(*(Text(str(cell)) for cell in row))
    return table
