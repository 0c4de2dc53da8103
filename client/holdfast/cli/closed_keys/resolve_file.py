"""The steps of `holdfast resolve --from`: validate the file, preview the changes, ask for confirmation, apply them and report."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NoReturn

import click

import holdfast
from holdfast.cli import exit_codes
from holdfast.cli.closed_keys import batch_resolution, decisions
from holdfast.cli.closed_keys.batch_resolution import Batch, Item, Status
from holdfast.cli.connection import call_client_or_exit
from holdfast.cli.formatting import describe_state, format_count, format_result
from holdfast.cli.output import (
    fail,
    has_terminal,
    print_error,
    print_json,
    print_notice,
    print_warning,
)
from holdfast.cli.streams import open_input
from holdfast.payments.description import describe_payment
from holdfast.runtime.text.escaping import escape_unprintable
from holdfast.runtime.text.small_files import UnreadableFile, read_stream_with_limit

FILE_BYTES_MAX: Final = 256 << 20
"""The maximum size of a file of decisions, which is read into memory: about a million rows."""

PROBLEMS_SHOWN_MAX: Final = 50

_LABELS: Final = {
    Status.READY: "to apply",
    Status.BUSY: "busy",
    Status.APPLIED: "applied",
    Status.ALREADY_APPLIED: "already applied",
    Status.SKIPPED: "skipped",
    Status.REFUSED: "refused",
    Status.UNKNOWN: "with unknown outcome",
}


@dataclass(frozen=True, slots=True)
class FileRequest:
    """The parsed arguments of `holdfast resolve --from`."""

    file: Path
    options: decisions.ReadOptions
    operator: str
    retain: float | None
    endpoints: str
    is_confirmed: bool
    is_dry_run: bool
    as_json: bool


def resolve_file(request: FileRequest) -> None:
    """Preview the operator's decisions in a file, and apply them after confirmation. Exit with an error if any is not applied."""
    found = _read_or_exit(request)
    items = call_client_or_exit(
        request.endpoints, lambda client: batch_resolution.preview(client, found.decisions)
    )
    # Two spellings may have turned out to be one key.
    merged, conflicts = decisions.merge_duplicates(each.decision for each in items)
    if problems := conflicts + _list_unfit_references(items):
        _exit_with_problems(request.file, problems)
    rows = {each.row for each in merged}
    report = _Report(
        [each for each in items if each.decision.row in rows],
        found.undecided_count,
        request.as_json,
    )
    must_ask = bool(report.open_items) and not (request.is_confirmed or request.is_dry_run)
    if not request.as_json or (must_ask and has_terminal()):
        report.print_preview()
    if request.is_dry_run:
        report.finish("dry_run")
        print_notice("dry run: nothing was changed")
        return
    question = f"Apply {format_count(len(report.open_items), 'decision')}?"
    if must_ask and not (has_terminal() and click.confirm(question, err=True)):
        report.finish("not_confirmed")
        remedy = (
            "" if has_terminal() else ", because there is no terminal to confirm on; pass --yes"
        )
        fail(f"nothing was changed{remedy}", exit_codes.FAILED)
    _apply_or_exit(request, report)


def _read_or_exit(request: FileRequest) -> decisions.DecisionList:
    try:
        with open_input(request.file) as stream:
            data = read_stream_with_limit(stream, FILE_BYTES_MAX)
        found = decisions.read_decisions(data, request.options)
    except UnreadableFile as error:
        fail(f"{request.file} {error}", exit_codes.USAGE)
    for warning in found.warnings:
        print_warning(warning)
    if found.problems:
        _exit_with_problems(request.file, found.problems)
    if not found.decisions:
        print_warning(
            "no row has a decision; write done, declined, reopen or reopen-new-key in that column"
        )
    return found


def _list_unfit_references(items: Sequence[Item]) -> list[str]:
    """Return a problem for each row that would give a payment a damaged reference. Only the store knows the payments' keys."""
    return [
        problem
        for each in items
        if each.is_open and each.closed is not None and describe_payment(each.closed) is not None
        if (problem := decisions.find_reference_problem(each.decision)) is not None
    ]


def _exit_with_problems(file: Path, problems: Sequence[str]) -> NoReturn:
    for problem in problems[:PROBLEMS_SHOWN_MAX]:
        print_error(problem)
    shown = (
        f" (the first {PROBLEMS_SHOWN_MAX} are shown)" if len(problems) > PROBLEMS_SHOWN_MAX else ""
    )
    fail(
        f"{file} has {format_count(len(problems), 'invalid row')}{shown}; nothing was changed",
        exit_codes.USAGE,
    )


def _apply_or_exit(request: FileRequest, report: _Report) -> None:
    batch = Batch(report.items, request.operator, request.retain)
    try:
        if report.open_items:
            call_client_or_exit(request.endpoints, batch.apply)
    except click.exceptions.Exit, KeyboardInterrupt:
        report.finish("incomplete", has_run=True)
        print_warning("the run was interrupted; it is safe to run the command again")
        raise
    left = [
        each for each in report.items if each.status not in (Status.APPLIED, Status.ALREADY_APPLIED)
    ]
    report.finish("incomplete" if left else "applied", has_run=True)
    if batch.outage is not None or any(each.status is Status.UNKNOWN for each in left):
        cause = batch.outage or "an outcome is unknown"
        fail(f"{cause}; it is safe to run the command again", exit_codes.UNREACHABLE)
    if left:
        fail(
            f"not applied: {format_count(len(left), 'row')}, listed with the reason",
            exit_codes.FAILED,
        )


class _Report:
    """Prints the preview and the final report of `holdfast resolve --from`. `open_items` are the decisions to be applied."""

    def __init__(self, items: list[Item], undecided_count: int, as_json: bool) -> None:
        self.items = items
        self.open_items = [each for each in items if each.is_open]
        self._undecided_count = undecided_count
        self._as_json = as_json

    def print_preview(self) -> None:
        """Print the rows to apply, the skipped rows, the totals, and warnings about what the decisions discard or repeat."""
        skipped = [each for each in self.items if each.status is Status.SKIPPED]
        for item in (*self.open_items, *skipped):
            self._print(_format_item(item))
        actions = Counter(each.decision.action for each in self.open_items)
        parts = ", ".join(f"{count:,} {action}" for action, count in actions.items())
        self._print(f"preview: {self._format_counts(_LABELS)}" + (f" ({parts})" if parts else ""))
        risks = Counter(
            risk
            for each in self.open_items
            if each.closed is not None
            for risk in list_risks(
                each.closed, each.decision.result, each.decision.action == decisions.REOPEN_NEW_KEY
            )
        )
        for risk, count in risks.items():
            self._print(f"warning, for {format_count(count, 'key')}: {risk}")

    def finish(self, outcome: str, *, has_run: bool = False) -> None:
        """Print the final report. Without `--json`, print only the unapplied rows and the totals, and only if `has_run` is true."""
        if self._as_json:
            counts = Counter(each.status for each in self.items)
            totals = {each.value: counts[each] for each in Status} | {
                "undecided": self._undecided_count
            }
            print_json(
                {"outcome": outcome, "counts": totals, "rows": list(map(_to_json, self.items))}
            )
        elif has_run and self.open_items:
            for item in self.open_items:
                if item.status not in (Status.APPLIED, Status.ALREADY_APPLIED, Status.READY):
                    self._print(_format_item(item))
            self._print(f"result: {self._format_counts(_LABELS | {Status.READY: 'not sent'})}")

    def _format_counts(self, labels: dict[Status, str]) -> str:
        counts = Counter(each.status for each in self.items)
        parts = [
            f"{counts[status]:,} {label}" for status, label in labels.items() if counts[status]
        ]
        if self._undecided_count or not parts:
            parts.append(f"{self._undecided_count:,} without a decision")
        return ", ".join(parts)

    def _print(self, line: str) -> None:
        click.echo(escape_unprintable(line), err=self._as_json)


def list_risks(
    closed: holdfast.Closure, result: str | None, new_idempotency_key: bool
) -> list[str]:
    """Return the warnings to show an operator before a key gets `result`, or is reopened if that is None."""
    if result is not None and result == closed.result:
        return []
    payment = describe_payment(closed)
    risks = [payment.loss] if payment is not None and payment.loss else []
    if result is not None:
        return risks if closed.result is None else [*risks, "the stored result is replaced"]
    if closed.result is not None:
        risks.append("the stored result is deleted, and the work runs again")
    if describe_state(closed) in ("pending", "overdue") and not (payment and payment.outcome):
        risks.append("the provider has accepted the work, and may still complete it")
    if new_idempotency_key and closed.result is None:
        risks.append(
            "under a new idempotency key, the work is done twice if the old request took effect"
        )
    return risks


def _format_item(item: Item) -> str:
    decision, closed = item.decision, item.closed
    start = f"row {decision.row}  {decision.key}  "
    if item.status not in (Status.READY, Status.BUSY):
        return f"{start}{item.status.upper()}: {item.detail}"
    before = "held" if closed is None else describe_state(closed)
    if closed is not None and closed.result is not None:
        before = format_result(closed.result)
        before = f"done {before}" if before == closed.result else before
    after = decision.action
    if decision.result is not None:
        after = (
            f"done {decision.result}" if after == decisions.DONE else format_result(decision.result)
        )
    return f"{start}{before} -> {after}" + (f"  BUSY: {item.detail}" if item.detail else "")


def _to_json(item: Item) -> dict[str, object]:
    decision = item.decision
    return {
        "row": decision.row,
        "key": decision.key,
        "token": decision.token,
        "decision": decision.action,
        "result": decision.result,
        "status": item.status.value,
        "detail": item.detail or None,
    }
