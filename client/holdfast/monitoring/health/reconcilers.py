"""The health check that warns if `holdfast reconcile` has stopped or falls behind, or if keys in doubt have no reconciler."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, Final

import msgspec

from holdfast.errors import HoldfastError, Unsuitable
from holdfast.monitoring.health.damaged_stores import find_damaged_nodes
from holdfast.monitoring.health.finding import Finding
from holdfast.once.heartbeat import read_store_summary
from holdfast.once.reconcile import CONCURRENCY_MAX
from holdfast.protocol.cluster.node_report import Backlog, ReconcilerSummary
from holdfast.runtime.durations import format_duration
from holdfast.wire import MS_PER_SECOND

if TYPE_CHECKING:
    from holdfast.api.asynchronous import AsyncClient
    from holdfast.monitoring.health.cluster_poll import ClusterPoll

CHECK: Final = "reconcilers"
STOPPED_SECONDS: Final = 600
"""The heartbeat age from which a reconciler counts as stopped, as in the alert. A five-minute job may miss one run."""

STOPPED_ADVICE: Final = (
    "if it was retired on purpose, this warning ends a day after its last pass; "
    "otherwise read its log and start it again: holdfast reconcile MODULE"
)
FAILING_ADVICE: Final = (
    "read the reconciler's log, check the provider and your database, and give `find` or `recover` a timeout; "
    "more concurrency does not help, and the reconciler resumes by itself"
)
UNCOVERED_ADVICE: Final = (
    "find their functions with `holdfast closed --by in_doubt` and `--by pending`, resolve the keys of those "
    "without recover, and keep a reconciler running for the others: holdfast reconcile MODULE"
)


def find_reported_summary(poll: ClusterPoll) -> ReconcilerSummary | None:
    """Return the reconciler heartbeats reported by the most up-to-date undamaged node, or None if there is no such node."""
    damaged = find_damaged_nodes(poll)
    reports = [view for view in poll.views if view.node not in damaged]
    newest = max(reports, key=lambda view: view.applied_index, default=None)
    return None if newest is None else newest.reconcilers


def covers_all_keys(summary: ReconcilerSummary) -> bool:
    """Return whether reconcilers are running, none has stopped, and no open key is known to lack one."""
    oldest_ms = max((each.age_ms for each in summary.heartbeats), default=math.inf)
    return not summary.uncovered_keys and oldest_ms <= STOPPED_SECONDS * MS_PER_SECOND


def check_reconcilers(poll: ClusterPoll) -> list[Finding]:
    """Report when each reconciler last ran. Warn about stopped reconcilers, and about unsettled keys that no reconciler handles."""
    summary = find_reported_summary(poll)
    return [] if summary is None else _build_findings(summary)


async def check_store(client: AsyncClient) -> tuple[list[Finding], ReconcilerSummary | None]:
    """Check that a SQL store's reconcilers are running. Return the findings, and the heartbeat summary or None if unreadable."""
    try:
        summary = await read_store_summary(client)
    except Unsuitable:  # without the table of records, `once` cannot run
        return [], None
    except HoldfastError as error:
        return [Finding(CHECK, "warning", (), f"they are unknown: {error}", "retry")], None
    return _build_findings(summary), summary


def summary_to_json(summary: ReconcilerSummary) -> dict[str, Any]:
    """Convert the summary of the reconcilers' heartbeats to its `--json` representation."""
    heartbeats = [
        {"template": each.template, "age_seconds": each.age_ms / MS_PER_SECOND}
        | ({"backlog": msgspec.structs.asdict(each.backlog)} if each.backlog else {})
        for each in summary.heartbeats
    ]
    found = {"heartbeats": heartbeats, "uncovered_keys": summary.uncovered_keys}
    return found if summary.complete else found | {"complete": False}


def _build_findings(summary: ReconcilerSummary) -> list[Finding]:
    findings = []
    for each in summary.heartbeats:
        name, age = each.template or "keys that you may not read", each.age_ms / MS_PER_SECOND
        seen = f"the reconciler of {name} last ran {format_duration(age)} ago"
        if age > STOPPED_SECONDS:
            findings.append(Finding(CHECK, "warning", (), seen, STOPPED_ADVICE))
        elif each.backlog is not None:
            findings.append(_describe_backlog(name, each.backlog))
        else:
            findings.append(Finding(CHECK, "ok", (), seen))
    if count := summary.uncovered_keys:
        keys = "1 key that is" if count == 1 else f"{count:,} keys that are"
        bound = "" if summary.complete else "at least "
        seen = f"none has run in the last day for {bound}{keys} in doubt or pending"
        findings.append(Finding(CHECK, "warning", (), seen, UNCOVERED_ADVICE))
    elif not summary.complete:
        findings.append(
            Finding(CHECK, "ok", (), "too many keys are open to check that each has a reconciler")
        )
    return findings or [Finding(CHECK, "ok", (), "none has run in the last day, and no key waits")]


def _describe_backlog(name: str, backlog: Backlog) -> Finding:
    if backlog.cause == "failing":
        seen = f"the lookups of {name} fail or hang, so its reconciler rests; due keys without a lookup: {backlog.keys:,}"
        return Finding(CHECK, "warning", (), seen, FAILING_ADVICE)
    seen = (
        f"the reconciler of {name} falls behind: {backlog.keys:,} keys are due, and take "
        f"{format_duration(backlog.wait_seconds)} at its pace; a lookup takes {backlog.lookup_ms:,} ms"
    )
    options = [f"--concurrency {min(backlog.concurrency, CONCURRENCY_MAX)}"] * bool(
        backlog.concurrency
    )
    options += [f"--rate {backlog.rate}"] * bool(backlog.rate)
    advice = f"if the provider allows it, run `holdfast reconcile` with {' '.join(options)}"
    if backlog.concurrency > CONCURRENCY_MAX:
        advice += f", in {math.ceil(backlog.concurrency / CONCURRENCY_MAX)} processes"
    if not options:
        advice = "its options suffice; read its log for a store or another handler that holds it up"
    return Finding(CHECK, "warning", (), seen, advice)
