"""The renderer of a run's HTML report, a self-contained page without scripts or network resources.

The functions are pure and escape all text from the run. They rerun the linearizability checker to get the linearization points.
Times are nanoseconds since the start of the run.
"""

from __future__ import annotations

from html import escape
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.checker import linearizability
from holdfast_jepsen.history.violations import (
    format_violation,
)
from holdfast_jepsen.model.expiry import ExpiryBounds
from holdfast_jepsen.report.lanes import Bar
from holdfast_jepsen.report.linearization import (
    STEPS_MAX,
    IllegalPrefix,
    assign_points,
    smallest_illegal_prefix,
)
from holdfast_jepsen.report.style import LEGEND, STYLE
from holdfast_jepsen.report.timeline import Row, render_timeline
from holdfast_jepsen.units import MILLISECOND, SECOND

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast_jepsen.checker.linearizability import Verdict
    from holdfast_jepsen.history import History
    from holdfast_jepsen.history.history import Operation
    from holdfast_jepsen.report.run_summary import RunSummary

PREFIX_OPERATIONS_MAX: Final = 14
"""How many of the last operations of a non-linearizable prefix the report shows before the offending one."""
PREFIXES_MAX: Final = 3
"""The most `illegal` verdicts that a report explains in full. One is usually enough to find the cause."""
EXCERPT_NS: Final = 2 * SECOND
"""How much of the time before the first violation is drawn, at pace 1."""
OPEN_FAULTS_MAX: Final = 10
MARGIN_NS: Final = 20 * MILLISECOND


def render_page(run: RunSummary) -> str:
    """Render the complete HTML report of a run."""
    verdicts = linearizability.check(run.history, steps_max=STEPS_MAX)
    by_key, by_client = _build_rows(run, verdicts)
    return (
        f"<!DOCTYPE html>\n<html lang='en'><meta charset='utf-8'><title>{escape(run.title)}: {escape(run.verdict)}</title>"
        f"<style>{STYLE}</style>"
        f"<header class='{escape(run.verdict)}'><h1>{escape(run.title)}: {escape(run.verdict)}</h1>"
        f"{_render_list(run.summarize_reasons())}</header><main>"
        f"{_render_facts(run)}{_render_first_violation(run, by_key)}{_render_violations(run, verdicts)}"
        f"<h2>The whole run</h2>{LEGEND}"
        f"<h3>By key</h3>{render_timeline(by_key, run)}"
        f"<h3>By client</h3>{render_timeline(by_client, run)}</main></html>\n"
    )


def describe(operation: Operation) -> str:
    """Format an operation as one line with its client, kind, keys, times and response."""
    until = "no answer" if operation.returned is None else f"{operation.returned / SECOND:.3f}"
    return (
        f"{operation.process} {operation.kind} {','.join(operation.keys)} "
        f"[{operation.called / SECOND:.3f}, {until}] {format_response(operation)}"
    )


def format_response(operation: Operation) -> str:
    """Format an operation's response in a few words, such as "ok token 7"."""
    words: str = operation.result
    if operation.token:
        words += f" token {operation.token}"
    if operation.holders:
        words += f" by {', '.join(str(each.token) for each in operation.holders)}"
    if operation.fences and operation.fences != (operation.token,):
        words += f" fence {', '.join(map(str, operation.fences))}"
    return words + (f" under {operation.done}" if operation.done else "")


def _render_list(items: Sequence[str]) -> str:
    return f"<ul>{''.join(f'<li>{escape(each)}</li>' for each in items)}</ul>" if items else ""


def _render_facts(run: RunSummary) -> str:
    lists = {
        "Violations": [format_violation(each) for each in run.violations],
        "Faults": run.faults,
        "Rare situations met": [f"{name}: {count}" for name, count in run.situations.items()],
    }
    details = "".join(
        f"<details{' open' if lines is run.faults and len(lines) <= OPEN_FAULTS_MAX else ''}>"
        f"<summary>{name} ({len(lines)})</summary>{_render_list(lines)}</details>"
        for name, lines in lists.items()
        if lines
    )
    return f"<section>{_render_list(run.facts)}<p>Run it again:</p><pre>{escape(run.command)}</pre>{details}</section>"


# The sections on violations.


def _render_first_violation(run: RunSummary, rows: Sequence[Row]) -> str:
    at = run.first_violation_at
    if at is None or any(each.returned == at for each in run.culprits):
        return ""  # `_render_violations` draws a violation of linearizability
    span = EXCERPT_NS * run.pace
    begin, end = max(at - span, 0), at + span // 4
    near = [
        Row(row.name, [it for it in row.bars if it.end >= begin and it.begin <= end])
        for row in rows
    ]
    excerpt = render_timeline([row for row in near if row.bars], run, begin=begin, end=end)
    return (
        f"<section class='violation'><h2>Around the first violation</h2>{LEGEND}{excerpt}</section>"
    )


def _render_violations(run: RunSummary, verdicts: Sequence[Verdict]) -> str:
    illegal = [each for each in verdicts if each.answer == "illegal"]
    illegal.sort(key=lambda each: each.culprits[0].returned or 0)
    found = [smallest_illegal_prefix(run.history, each.keys) for each in illegal[:PREFIXES_MAX]]
    html = "".join(_render_prefix(each, run) for each in found if each is not None)
    if run.culprits and not html:
        html = (
            f"<p>No order could place:</p>{_render_list([describe(each) for each in run.culprits])}"
        )
    return (
        f"<section class='violation'><h2>What no lock would have done</h2>{LEGEND}{html}</section>"
        if html
        else ""
    )


def _render_prefix(prefix: IllegalPrefix, run: RunSummary) -> str:
    shown = sorted(prefix.operations, key=lambda each: each.called)
    recent = [each for each in shown if each is not prefix.last][-PREFIX_OPERATIONS_MAX:]
    places = {_identify(each): place for place, (each, _) in enumerate(prefix.points, 1)}
    rows = "".join(
        f"<tr class='{'culprit' if each is prefix.last else ''}'><td>{places.get(_identify(each), '')}</td>"
        f"<td>{escape(each.process)}</td><td>{escape(_format_request(each, prefix))}</td><td>{each.called / SECOND:.6f}</td>"
        f"<td>{'' if each.returned is None else f'{each.returned / SECOND:.6f}'}</td>"
        f"<td>{escape(format_response(each))}</td></tr>"
        for each in [*recent, prefix.last]
    )
    begin = min(each.called for each in [*recent, prefix.last]) - MARGIN_NS
    end = (prefix.last.returned or prefix.last.called) + MARGIN_NS
    points = {_identify(each): at for each, at in prefix.points}
    clients = [
        Row(process, [
            _build_operation_bar(each, end, points.get(_identify(each)), is_culprit=each is prefix.last)
            for each in [*recent, prefix.last] if each.process == process
        ])
        for process in sorted({each.process for each in [*recent, prefix.last]})
    ]  # fmt: skip
    holds = [
        Row(f"{key} holds", _build_hold_bars(run.history, key, begin, end)) for key in prefix.keys
    ]
    leases = Row("leases", _build_lease_bars(run.history, prefix.operations, begin, end))
    count = len(prefix.operations)
    part = f", of which the last {len(recent) + 1} are shown" if count > len(recent) + 1 else ""
    return (
        f"<h3>{escape(', '.join(prefix.keys))}</h3><p>This is the shortest beginning of the history that no order explains: "
        f"{count} operations{part}. Without the answer in the last line "
        f"the order in the first column explains all; with it, none does.</p>"
        f"<table><tr><th>order</th><th>client</th><th>asked for</th><th>at (s)</th><th>answered at (s)</th><th>answer</th></tr>"
        f"{rows}</table>{render_timeline([*holds, leases, *clients], run, begin=begin, end=end)}"
    )


def _format_request(operation: Operation, prefix: IllegalPrefix) -> str:
    """Format an operation's kind, followed by its keys if the counterexample `prefix` involves more than one key."""
    return (
        f"{operation.kind} {', '.join(operation.keys)}" if len(prefix.keys) > 1 else operation.kind
    )


def _identify(operation: Operation) -> tuple[str, int, str]:
    """Return an identifier that matches an operation with its copy in a truncated history."""
    return operation.process, operation.called, operation.kind


# The timelines of the whole run.


def _build_rows(run: RunSummary, verdicts: Sequence[Verdict]) -> tuple[list[Row], list[Row]]:
    """Return the rows of the timeline by key, and those of the timeline by client."""
    history, end = run.history, _find_end_time(run)
    points = {id(each): at for verdict in verdicts for each, at in assign_points(verdict.order)}
    culprits = {id(each) for each in run.culprits}
    of_key: dict[str, list[Bar]] = {}
    of_client: dict[str, list[Bar]] = {}
    for each in history.operations:
        bar = _build_operation_bar(each, end, points.get(id(each)), is_culprit=id(each) in culprits)
        of_client.setdefault(each.process, []).append(bar)
        for key in each.keys:
            of_key.setdefault(key, []).append(bar)
    by_key = []
    for key in sorted(of_key):
        by_key.append(Row(f"{key} holds", _build_hold_bars(history, key, 0, end)))
        by_key.append(Row(f"{key} calls", of_key[key]))
    clients = sorted(of_client, key=lambda name: (len(name), name))
    return by_key, [Row(name, of_client[name]) for name in clients]


def _build_operation_bar(
    operation: Operation, end: int, point: int | None, *, is_culprit: bool
) -> Bar:
    token = operation.token if operation.kind == "acquire" and operation.result == "ok" else 0
    # An operation without a response may take effect at any later time; its bar is cut off after a second.
    until = operation.returned or min(operation.called + SECOND, end)
    classes = operation.result + (" culprit" if is_culprit else "")
    return Bar(
        operation.called, until, classes, describe(operation), str(token or ""),
        None if operation.returned is None else point,
    )  # fmt: skip


def _build_hold_bars(history: History, key: str, begin: int, end: int) -> list[Bar]:
    """Return a bar for each hold on `key`, from its grant until the client released it or stopped relying on it."""
    ended: dict[tuple[str, int], int] = {}  # by session too, as a bug may grant a token twice
    for each in history.operations:
        if each.kind in ("release", "complete") and each.token:
            ended.setdefault((each.session, each.token), each.called)
    for belief in (it for it in history.beliefs if it.key == key):
        hold = belief.process, belief.token  # a belief names its process by the session
        ended[hold] = min(belief.ended, ended.get(hold, belief.ended))
    bars = []
    for each in history.operations:
        if each.kind != "acquire" or each.result != "ok" or key not in each.keys:
            continue
        returned = each.returned or each.called
        until = min(ended.get((each.session, each.token), returned), end)
        if until < begin or returned > end:
            continue
        tooltip = f"token {each.token}, {each.process}: from {returned / SECOND:.3f} s"
        kind = "shared" if each.shared else "alone"
        bars.append(Bar(returned, max(until, returned), f"hold {kind}", tooltip, str(each.token)))
    return bars


def _build_lease_bars(
    history: History, operations: Sequence[Operation], begin: int, end: int
) -> list[Bar]:
    """Return a timeline bar for the guaranteed lease of each grant: from its call to the earliest time at which it may end.

    Grants that `operations` release successfully get no bar, because their leases explain nothing.
    """
    ends = ExpiryBounds.from_history(history).by_token
    released = {
        it.token for it in operations if it.kind in ("release", "complete") and it.result == "ok"
    }
    bars = []
    for each in operations:
        may_end = 0 if each.token in released else ends.get(each.token, 0)
        if each.kind == "acquire" and each.result == "ok" and max(each.called, begin) < may_end:
            tooltip = f"token {each.token} cannot end by itself before {may_end / SECOND:.3f} s"
            bars.append(Bar(each.called, min(may_end, end), "lease", tooltip, str(each.token)))
    return bars


def _find_end_time(run: RunSummary) -> int:
    times = [each.returned or each.called for each in run.history.operations]
    return max([*times, *(band.end for band in run.bands), MILLISECOND])
