"""The `holdfast doctor` command, which runs read-only health checks on a cluster, a SQL store or Redis."""

from __future__ import annotations

import asyncio
import os
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

import click

import holdfast
from holdfast.cli import exit_codes
from holdfast.cli.arguments import EXISTING_DIRECTORY, SecondsRange
from holdfast.cli.cluster.address_probe import find_http_faults
from holdfast.cli.cluster.proxied_poll import poll_all_members
from holdfast.cli.connection import (
    connect,
    connect_cluster,
    endpoints_option,
    find_store_kind,
    load_credentials,
    probe_store,
)
from holdfast.cli.errors import run_coroutine_or_exit
from holdfast.cli.layout import print_advice, print_wrapped
from holdfast.cli.options import json_option
from holdfast.cli.output import print_json
from holdfast.cli.records import periods
from holdfast.monitoring.health import diagnosis, doubts, grant_pause, reconcilers, seal
from holdfast.monitoring.health.cluster_poll import (
    ClusterPoll,
    find_best_informed,
    find_connected_nodes,
    find_member_details,
    has_leader,
)
from holdfast.monitoring.health.finding import Finding, Severity
from holdfast.monitoring.health.mixed_clusters import find_mixed_clusters
from holdfast.monitoring.health.stalled_nodes import explain_stalls
from holdfast.protocol.cluster.advice import advise_on_wrong_http_address
from holdfast.protocol.cluster.node_report import ReconcilerSummary
from holdfast.results.locks import GrantPause
from holdfast.results.reports import view_of
from holdfast.runtime.clock import BootClock
from holdfast.runtime.wall_clock import wall_time_ms
from holdfast.stores.capabilities import SQL_STORES

POLL_INTERVAL_SECONDS_DEFAULT: Final = 3.0
"""Default time between the two polls; enough to measure clock drift to 0.1 % on a local network."""
QUICKLY_COUNTED_KEYS_MAX: Final = 20_000
"""The number of keys in doubt or pending above which the first poll is repeated: counting them distorts the clock check."""
PROBE_SYNCS: Final = 50
PROBE_BYTES: Final = 4096
"""Size of each write in the disk latency test, about one small batch of journal records."""
_sync_file: Final = getattr(os, "fdatasync", os.fsync)
"""The call that flushes a file to disk: fdatasync, or fsync on macOS."""
SEVERITY_LABELS: Final = {"ok": "ok", "warning": "warning", "bad": "BAD"}


class _Diagnosis(NamedTuple):
    """The findings of `holdfast doctor`. The other fields are extra details for `--json`, and are None if unknown."""

    findings: list[Finding]
    open_keys: doubts.Doubts | None = None
    verified: list[holdfast.VerificationPeriod] | None = None
    reconciling: ReconcilerSummary | None = None
    pause: GrantPause | None = None
    sealing: seal.SealReport = seal.SealReport()


@click.command(short_help="Check the cluster's health and suggest remedies.")
@click.option(
    "--seconds",
    type=SecondsRange(0.1, 600),
    default=POLL_INTERVAL_SECONDS_DEFAULT,
    show_default=True,
    help="Time between the two polls of each node; a longer time measures clock drift more precisely.",
)
@click.option(
    "--data-dir",
    type=EXISTING_DIRECTORY,
    help="Also measure the fsync latency of this local directory.",
)
@endpoints_option
@json_option
def doctor(seconds: float, data_dir: Path | None, endpoints: str, as_json: bool) -> None:
    """Check the health of every node in --endpoints and suggest a remedy for each problem.

    The checks cover reachability, members and their addresses, refused data directories, leadership,
    replication lag, quorum, disk latency and space, clock drift, versions and format levels, certificate expiry,
    differing settings, keys in doubt, reconcilers, backups, verification periods, a seal, and every limit that is 80 % used.
    If the endpoints lead to different clusters, it reports only that.

    For a SQL or Redis store, they cover reachability and a pause of its grants. For a SQL store, they also cover keys in doubt,
    reconcilers, verification periods and the seal of a move.

    \b
    Exit codes:
      0   no critical problem (there may be warnings)
      1   a critical problem was found, the credential was refused, or TLS failed
      69  no node responded
    """
    is_store = find_store_kind(endpoints) is not None
    findings, open_keys, verified, reconciling, pause, sealing = run_coroutine_or_exit(
        _diagnose_store(endpoints) if is_store else _poll_and_diagnose(endpoints, seconds)
    )
    if data_dir is not None:
        findings.append(measure_fsync_latency(data_dir))
    if as_json:
        listed = [diagnosis.finding_to_json(each) for each in findings]
        print_json(
            {
                "findings": listed,
                "doubts": open_keys and open_keys.to_json(),
                "periods": verified and [periods.period_to_json(each) for each in verified],
                "reconcilers": reconciling and reconcilers.summary_to_json(reconciling),
                "pause": grant_pause.pause_to_json(pause),
                "move": sealing.to_json(),
            }
        )
    else:
        keys = [] if open_keys is None else [each.key for each in open_keys.oldest]
        for finding in findings:
            _print_finding(finding, keys)
    if any((each.check, each.severity, each.nodes) == ("answers", "bad", ()) for each in findings):
        raise click.exceptions.Exit(exit_codes.UNREACHABLE)
    if any(each.severity == "bad" for each in findings):
        raise click.exceptions.Exit(exit_codes.FAILED)


def _print_finding(finding: Finding, keys: Sequence[str] = ()) -> None:
    """Print a finding and its advice, without breaking a line within any of `keys`."""
    nodes = f" {', '.join(finding.nodes)}:" if finding.nodes and finding.severity != "ok" else ""
    label = f"{SEVERITY_LABELS[finding.severity]:8}"
    print_wrapped(f"{label}{finding.check}:{nodes} {finding.seen}", indent=len(label), whole=keys)
    if finding.advice:
        print_advice(finding.advice, margin=len(label))


async def _diagnose_store(endpoints: str) -> _Diagnosis:
    async with connect(endpoints) as client:
        try:
            pause = (await client.status()).pause
        except holdfast.Unreachable as error:
            advice = "check --endpoints and that the database is running"
            return _Diagnosis([Finding("answers", "bad", (), str(error), advice)])
        has_records = find_store_kind(endpoints) in SQL_STORES
        found = await _diagnose_sql_store(client, endpoints) if has_records else _Diagnosis([])
    findings = [Finding("answers", "ok", (), "the store responded")]
    if pause is not None:
        findings.append(grant_pause.build_finding(pause))
    findings = diagnosis.sort_by_severity(findings + found.findings)
    return found._replace(findings=findings, pause=pause)


async def _diagnose_sql_store(client: holdfast.AsyncClient, endpoints: str) -> _Diagnosis:
    open_keys = await doubts.read_store_doubts(client)
    findings, verified = await periods.check_periods(client)
    of_reconcilers, reconciling = await reconcilers.check_store(client)
    if (store := probe_store(endpoints)) and "holdfast_origin" in store.found:
        seen = "the procedure holdfast_origin of release 0.3.0 can break `mysqldump --routines`, restores and DROP USER"
        advice = "no supported release uses it, so run: DROP PROCEDURE holdfast_origin"
        findings.append(Finding("procedure", "warning", (), seen, advice))
    if open_keys is not None:
        findings.append(doubts.build_finding(open_keys, reconciling))
    sealing = await seal.check_seal(client)
    findings += (*of_reconcilers, *sealing.findings)
    return _Diagnosis(findings, open_keys, verified, reconciling, sealing=sealing)


async def _poll_and_diagnose(endpoints: str, seconds: float) -> _Diagnosis:
    async with connect_cluster(endpoints) as client:
        first = await _poll(client)
        counted = doubts.count_reported_doubts(first)
        if counted is not None and counted.in_doubt + counted.pending > QUICKLY_COUNTED_KEYS_MAX:
            first = await _poll(client)
        await asyncio.sleep(seconds)
        second = await _poll(client)
        if (mixed := find_mixed_clusters(second.views)) is not None:
            return _Diagnosis([mixed])
        open_keys = await doubts.read_cluster_doubts(client, second)
        of_periods, verified = (
            await periods.check_periods(client) if has_leader(second) else ([], None)
        )
        sealing = await seal.check_seal(client) if has_leader(second) else seal.SealReport()
    now_ms = wall_time_ms()  # certificate expiry is in wall-clock time
    findings = diagnosis.diagnose(first, second, now_ms=now_ms)
    if open_keys is not None:
        named = doubts.build_finding(open_keys, reconcilers.find_reported_summary(second))
        findings = [named if each.check == doubts.CHECK else each for each in findings]
    findings = [*explain_stalls(findings, second), *await _check_http_addresses(second)]
    findings = diagnosis.sort_by_severity([*findings, *of_periods, *sealing.findings])
    reconciling = reconcilers.find_reported_summary(second)
    return _Diagnosis(findings, open_keys, verified, reconciling, sealing=sealing)


async def _poll(client: holdfast.AsyncClient) -> ClusterPoll:
    """Poll every node, also the members that the endpoints leave out."""
    return await poll_all_members(client, load_credentials().tls)


async def _check_http_addresses(poll: ClusterPoll) -> list[Finding]:
    """Report running members that do not answer at the HTTP address that the cluster gives to clients."""
    best = find_best_informed(poll)
    if best is None:
        return []
    running = poll.by_node.keys() | find_connected_nodes(poll)
    urls = {
        name: member.http
        for name, member in find_member_details(poll).items()
        if name in running and member.http and member.http not in poll.errors_by_url
    }
    return [
        Finding(
            "members",
            "warning",
            (node,),
            f"the node is running, but its HTTP address {urls[node]} {fault}",
            advise_on_wrong_http_address(node),
        )
        for node, fault in (await find_http_faults(view_of(best).cluster, urls)).items()
    ]


def measure_fsync_latency(directory: Path) -> Finding:
    """Measure the fsync latency in `directory` with small writes to a temporary file."""
    clock = BootClock()
    times = []
    try:
        with tempfile.TemporaryFile(dir=directory) as file:
            for _ in range(PROBE_SYNCS):
                began = clock.now()
                os.write(file.fileno(), bytes(PROBE_BYTES))
                _sync_file(file.fileno())
                times.append(clock.now() - began)
    except OSError as error:
        seen = f"{directory}: {error.strerror or error}"
        return Finding("disk here", "bad", (), seen, "make the directory writable for the node")
    times.sort()
    median_ms, longest_ms = times[len(times) // 2] * 1000, times[-1] * 1000
    seen = f"{directory}: fsync takes {median_ms:.2f} ms (median of {PROBE_SYNCS}; maximum {longest_ms:.2f} ms)"
    if median_ms * 1000 > diagnosis.SYNC_US_WARNING:
        severity: Severity = "bad" if median_ms * 1000 > diagnosis.SYNC_US_BAD else "warning"
        return Finding("disk here", severity, (), seen, "put the data directory on a faster disk")
    return Finding("disk here", "ok", (), seen)
