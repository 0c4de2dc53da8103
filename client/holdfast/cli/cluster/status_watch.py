"""The continuously refreshed display of `holdfast status --watch`.

Cluster errors are displayed and never end the command. A terminal gets a redrawn table; a file or pipe gets one line
per poll.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from typing import Any

from rich.live import Live
from rich.table import Table
from rich.text import Text

import holdfast
from holdfast.cli import exit_codes
from holdfast.cli.cluster.fresh_answers import ask_for_fresh_answers
from holdfast.cli.connection import connect_cluster
from holdfast.cli.output import create_console, create_table, print_error, print_json, print_line
from holdfast.monitoring.health import denials
from holdfast.monitoring.health.cluster_poll import (
    collect_reports,
    describe_doubt_about_leader,
    find_reported_seal,
    has_leader,
)
from holdfast.monitoring.health.doubts import count_reported_doubts, format_counts
from holdfast.monitoring.health.mixed_clusters import find_mixed_clusters, format_mixed_clusters
from holdfast.protocol.cluster.node_report import LockCountsView
from holdfast.results.reports import view_of

ReportsByUrl = dict[str, "holdfast.NodeReport | holdfast.HoldfastError"]


async def watch_status(endpoints: str, *, seconds: float, rounds: int | None, as_json: bool) -> int:
    """Poll and display the cluster status `rounds` times, or until cancelled if `rounds` is None.

    Returns the exit code for the last poll.
    """
    screen = create_console()
    number = 0
    async with connect_cluster(endpoints) as client:
        with contextlib.ExitStack() as stack:
            live = None
            if screen.is_terminal and not as_json:
                live = stack.enter_context(Live(console=screen, auto_refresh=False))
            before: ReportsByUrl = {}
            while rounds is None or number < rounds:
                if number:
                    await asyncio.sleep(seconds)
                number += 1
                now = await ask_for_fresh_answers(client, lambda each: each.reports())
                if as_json:
                    print_json(status_to_json(before, now))
                elif live is not None:
                    live.update(build_status_table(before, now), refresh=True)
                else:
                    print_line(format_status_line(before, now))
                before = now
    poll = collect_reports(before)
    if not poll.reports and denials.find_denial(before) is not None:
        return exit_codes.FAILED
    if (mixed := find_mixed_clusters(poll.views)) is not None:
        print_error(format_mixed_clusters(mixed))
        return exit_codes.FAILED
    return exit_codes.OK if has_leader(poll) else exit_codes.UNREACHABLE


def find_report_with_leader(responses: ReportsByUrl) -> holdfast.NodeReport | None:
    """Return the node report with the highest term among those that name a leader, or None if no leader may be shown."""
    poll = collect_reports(responses)
    if find_mixed_clusters(poll.views) is not None or describe_doubt_about_leader(poll):
        return None
    known = [each for each in poll.reports if each.leader is not None]
    return max(known, key=lambda report: view_of(report).term, default=None)


def counter_rate(
    before: ReportsByUrl, now: ReportsByUrl, read: Callable[[LockCountsView], int]
) -> float | None:
    """Return a cluster-wide counter's increase per second between two polls, or None if unknown."""
    for url, report in now.items():
        earlier = before.get(url)
        if isinstance(report, holdfast.NodeReport) and isinstance(earlier, holdfast.NodeReport):
            if view_of(report).caller.tenant:
                return None  # the counters are not kept by prefix
            seconds = report.clock - earlier.clock
            more = read(view_of(report).locks) - read(view_of(earlier).locks)
            if seconds > 0 and more >= 0:  # otherwise the node restarted and has not caught up
                return float(more / seconds)
    return None


def _measure_rates(before: ReportsByUrl, now: ReportsByUrl) -> dict[str, float | None]:
    return {
        "grants": counter_rate(before, now, lambda locks: locks.grants_total),
        "expired": counter_rate(before, now, lambda locks: locks.expired_total),
    }


def format_summary(before: ReportsByUrl, now: ReportsByUrl) -> str:
    """Summarize the cluster's leader, lock counts and rates in one line."""
    informed = find_report_with_leader(now)
    if not collect_reports(now).reports:
        return str(denials.find_denial(now) or "no node responds")
    if (mixed := find_mixed_clusters(collect_reports(now).views)) is not None:
        return mixed.seen
    if (doubt := describe_doubt_about_leader(collect_reports(now))) is not None:
        return doubt
    if informed is None:
        return "no leader: locks cannot be granted"
    freshest = max(collect_reports(now).reports, key=lambda report: view_of(report).applied_index)
    locks = view_of(freshest).locks
    parts = [
        f"leader {informed.leader}, term {view_of(informed).term}",
        f"{locks.sessions} sessions, {locks.holds} holds, {locks.waiters} waiters",
    ]
    if (seal := find_reported_seal(collect_reports(now))) is not None:
        parts.insert(0, seal)
    doubts = count_reported_doubts(collect_reports(now))
    if doubts is not None and doubts.in_doubt + doubts.pending:
        parts.append(format_counts(doubts))
    measured = _measure_rates(before, now).items()
    rates = [f"{rate:.1f} {what}/s" for what, rate in measured if rate is not None]
    return "; ".join([*parts, *([", ".join(rates)] if rates else [])])


def format_status_line(before: ReportsByUrl, now: ReportsByUrl) -> str:
    """Format the status of the cluster and every node as one line for a log or pipe."""
    nodes = [
        f"{each.node} {_format_node_role(each)} lag {_format_lag(each)}"
        for each in collect_reports(now).reports
    ]
    nodes += [
        f"{url} {error_code_or_unreachable(error)}"
        for url, error in collect_reports(now).errors_by_url.items()
    ]
    return "; ".join([format_summary(before, now), *nodes])


def build_status_table(before: ReportsByUrl, now: ReportsByUrl) -> Table:
    """Build the table of node statuses for a terminal."""
    table = create_table(
        "NODE", "STATE", "TERM", "LAG", "APPLIED", "SYNC", "VERSION", "LEVEL", "ENDPOINT"
    )
    table.title = format_summary(before, now)
    for url, response in now.items():
        if isinstance(response, holdfast.NodeReport):
            view = view_of(response)
            table.add_row(
                Text(response.node),
                _format_node_role(response),
                str(view.term),
                _format_lag(response),
                str(view.applied_index),
                f"{view.syncs.p99_us / 1000:.1f} ms",
                Text(response.version),
                str(view.format_levels.current),
                Text(url),
            )
        else:
            table.add_row(
                "-", Text(error_code_or_unreachable(response), style="red"), *("-",) * 6, Text(url)
            )
    return table


def status_to_json(before: ReportsByUrl, now: ReportsByUrl) -> dict[str, Any]:
    """Convert one poll of the cluster to its `--json` representation."""
    informed = find_report_with_leader(now)
    nodes: dict[str, Mapping[str, Any]] = {
        url: response.raw
        if isinstance(response, holdfast.NodeReport)
        else denials.error_to_json(url, response)
        for url, response in now.items()
    }
    return {
        "leader": None if informed is None else informed.leader,
        "term": None if informed is None else view_of(informed).term,
        "seal": find_reported_seal(collect_reports(now)),
        **{f"{what}_per_second": rate for what, rate in _measure_rates(before, now).items()},
        "endpoints": nodes,
    }


def error_code_or_unreachable(error: holdfast.HoldfastError) -> str:
    """Return the error code with which a node rejected a request, or "unreachable"."""
    if isinstance(error, holdfast.Refused) and error.code and not denials.classify_denial(error):
        return error.code
    return denials.name_state(error)


def _format_node_role(report: holdfast.NodeReport) -> str:
    if report.leader is None:
        return "no leader"
    state = "leader" if report.leader == report.node else "follower"
    return state if report.ready else f"{state}, not ready"


def _format_lag(report: holdfast.NodeReport) -> str:
    lag_ms = view_of(report).lag_ms
    return "unknown" if lag_ms is None else f"{lag_ms} ms"
