"""The `holdfast status` command, which shows the leader and the state of each node."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple, NoReturn

import click

import holdfast
from holdfast.cli import exit_codes
from holdfast.cli.arguments import SecondsRange
from holdfast.cli.cluster.fresh_answers import ask_for_fresh_answers
from holdfast.cli.connection import (
    ENDPOINTS_DEFAULT,
    call_client_or_exit,
    endpoints_option,
    find_store_kind,
)
from holdfast.cli.errors import run_coroutine_or_exit
from holdfast.cli.layout import print_advice, print_wrapped
from holdfast.cli.options import json_option
from holdfast.cli.output import (
    create_console,
    create_table,
    fail,
    print_error,
    print_json,
    print_line,
    print_warning,
)
from holdfast.monitoring.health import denials, doubts, grant_pause, seal
from holdfast.monitoring.health.availability import EMPTY_NODES_ADVICE
from holdfast.monitoring.health.cluster_poll import (
    ClusterPoll,
    collect_reports,
    describe_doubt_about_leader,
    has_quorum,
)
from holdfast.monitoring.health.finding import Finding
from holdfast.monitoring.health.mixed_clusters import find_mixed_clusters, format_mixed_clusters
from holdfast.stores.address import parse_store_address


@click.command(short_help="Show the leader and the state of each node.")
@click.option("--watch", "-w", is_flag=True, help="Refresh continuously, with rates, until Ctrl-C.")
@click.option(
    "--seconds",
    type=SecondsRange(0.1, 3600),
    default=1.0,
    show_default=True,
    help="Refresh interval for --watch.",
)
@click.option("--rounds", type=click.IntRange(1), help="Stop --watch after this many refreshes.")
@endpoints_option
@json_option
def status(watch: bool, seconds: float, rounds: int | None, endpoints: str, as_json: bool) -> None:
    """Show the cluster's leader, each node's state and log position, the keys in doubt, and the seal of a move.

    For a SQL or Redis store, show whether it responds, and whether its grants are paused. In JSON, such a store appears as a
    cluster of one node. Neither a pause nor a seal changes the exit code.

    \b
    Exit codes:
      0   the nodes have a quorum and a leader
      1   the credential was refused, TLS failed, or the endpoints lead to
          different clusters; the cluster may be healthy
      69  no node responded, or there is no quorum or no leader, so no lock
          can be granted
    """
    if watch:
        from holdfast.cli.cluster.status_watch import (
            watch_status,  # imports rich, which slows --help
        )

        watching = watch_status(endpoints, seconds=seconds, rounds=rounds, as_json=as_json)
        raise click.exceptions.Exit(run_coroutine_or_exit(watching))
    read = partial(_read, endpoints=endpoints)
    views, poll, open_keys, sealing = call_client_or_exit(endpoints, read)
    if (mixed := find_mixed_clusters(poll.views)) is not None:
        _exit_for_mixed_clusters(views, mixed, as_json=as_json)
    responses = {url: view for url, view in views.items() if isinstance(view, holdfast.ClusterInfo)}
    best = max(
        responses.values(),
        key=lambda view: (view.leader is not None, view.term, view.leader == view.node),
        default=None,
    )
    is_store = find_store_kind(endpoints) is not None
    doubt = describe_doubt_about_leader(poll)
    shown = best if best is None or doubt is None else replace(best, leader=None)
    if as_json:
        details = {"doubts": open_keys and open_keys.to_json(), "move": sealing.to_json()}
        print_json(_status_json(views, shown) | details)
    else:
        if is_store:
            _print_store_status(views)
        else:
            _print_status(views, shown)
        _print_errors(views)
        _print_seal(sealing)
        _print_doubts(open_keys)
    if (denial := denials.find_denial(views)) is not None:
        print_warning(str(denial))
    if best is None and any(_is_refusal(url, view) for url, view in views.items()):
        raise click.exceptions.Exit(exit_codes.FAILED)
    if best is None or best.leader is None:
        if best is None:
            print_error(_describe_silence(endpoints, is_store=is_store))
        else:
            _print_missing_leader(best, responses.values())
        raise click.exceptions.Exit(exit_codes.UNREACHABLE)
    if doubt is not None:
        if not has_quorum(poll):
            fail(doubt, exit_codes.UNREACHABLE)
        print_warning(doubt)


StatusByUrl = dict[str, "holdfast.ClusterInfo | holdfast.HoldfastError"]


class _Reading(NamedTuple):
    """Each endpoint's status, the nodes' reports, of which a SQL or Redis store has none, the keys in doubt, and a seal."""

    views: StatusByUrl
    poll: ClusterPoll
    open_keys: doubts.Doubts | None
    sealing: seal.SealReport = seal.SealReport()


async def _read(client: holdfast.AsyncClient, endpoints: str) -> _Reading:
    is_cluster = parse_store_address(endpoints) is None
    return await (_read_cluster(client) if is_cluster else _read_store(client))


async def _read_cluster(client: holdfast.AsyncClient) -> _Reading:
    views, reports = await asyncio.gather(  # together, so that a node that hangs costs one timeout
        ask_for_fresh_answers(client, lambda each: each.statuses()),
        ask_for_fresh_answers(client, lambda each: each.reports()),
    )
    poll = collect_reports(reports)
    if find_mixed_clusters(poll.views) is not None:
        return _Reading(views, poll, None)
    open_keys = await doubts.read_cluster_doubts(client, poll)
    is_served = has_quorum(poll) and describe_doubt_about_leader(poll) is None
    sealing = await seal.check_seal(client) if is_served else seal.SealReport()
    return _Reading(views, poll, open_keys, sealing)


async def _read_store(client: holdfast.AsyncClient) -> _Reading:
    views = await client.statuses()
    for view in views.values():
        if isinstance(view, holdfast.BadRequest):  # the address is invalid
            raise view
    if not any(isinstance(view, holdfast.ClusterInfo) for view in views.values()):
        return _Reading(views, ClusterPoll(()), None)
    open_keys = await doubts.read_store_doubts(client)
    return _Reading(views, ClusterPoll(()), open_keys, await seal.check_seal(client))


def _exit_for_mixed_clusters(views: StatusByUrl, mixed: Finding, *, as_json: bool) -> NoReturn:
    """Print each node's own state, without choosing one cluster's leader and members, and exit with an error."""
    if as_json:
        print_json(_status_json(views, None) | {"doubts": None, "move": None})
    else:
        _print_status(views, None)
        _print_errors(views)
    fail(format_mixed_clusters(mixed), exit_codes.FAILED)


def _is_refusal(url: str, view: holdfast.ClusterInfo | holdfast.HoldfastError) -> bool:
    """Return whether the status response `view` is an authentication, permission or TLS error, as opposed to an outage."""
    return isinstance(view, holdfast.NotAllowed) or denials.find_denial({url: view}) is not None


def _describe_silence(endpoints: str, *, is_store: bool) -> str:
    if is_store:
        return "the store did not respond"
    if endpoints == ENDPOINTS_DEFAULT:
        return "no node responded; `holdfast up` starts a cluster"
    return "no node responded"


def _print_missing_leader(
    best: holdfast.ClusterInfo, responses: Iterable[holdfast.ClusterInfo]
) -> None:
    """Print that the nodes have no leader, with a remedy if their data directories are empty."""
    print_error("no leader: the reachable nodes have not elected one")
    if best.term != 0:
        return
    silent = {node.name for node in best.nodes} - {each.node for each in responses}
    advice = f"start or ask {', '.join(sorted(silent))}, which may have the data"
    print_error(
        f"they wait with empty data directories; {advice if silent else EMPTY_NODES_ADVICE}"
    )


def _print_seal(sealing: seal.SealReport) -> None:
    for finding in sealing.findings:
        print_wrapped(finding.seen, whole=[sealing.move.other] if sealing.move else [])
        print_advice(finding.advice)


def _print_doubts(open_keys: doubts.Doubts | None) -> None:
    if open_keys is None or open_keys == doubts.Doubts():
        return
    finding = doubts.build_finding(open_keys)
    print_wrapped(finding.seen, whole=[each.key for each in open_keys.oldest])
    if finding.advice:
        print_advice(finding.advice)


def _status_json(views: StatusByUrl, best: holdfast.ClusterInfo | None) -> dict[str, Any]:
    return {
        "leader": best.leader if best else None,
        "term": best.term if best else None,
        "pause": grant_pause.pause_to_json(best.pause if best else None),
        "endpoints": {
            url: view.raw
            if isinstance(view, holdfast.ClusterInfo)
            else denials.error_to_json(url, view)
            for url, view in views.items()
        },
    }


def _print_status(views: StatusByUrl, best: holdfast.ClusterInfo | None) -> None:
    if best is not None:
        print_line(f"leader {best.leader or 'unknown'}, term {best.term}")
    table = create_table("ENDPOINT", "NODE", "STATE", "APPLIED", "COMMITTED")
    members = {} if best is None else {node.name: node for node in best.nodes}
    names = {node.http: name for name, node in members.items()}
    for url, view in views.items():
        if isinstance(view, holdfast.ClusterInfo):
            state = next((node.state for node in view.nodes if node.name == view.node), "unknown")
            if best is not None and best.leader is not None and view.node not in members:
                state = "no member"
            numbers = (str(view.applied_index), str(view.commit_index))
            table.add_row(url, view.node, state, *numbers)
            members.pop(view.node, None)
        else:
            name = names.get(url, "-")
            table.add_row(url, name, denials.name_state(view), "-", "-")
            members.pop(name, None)
    for node in members.values():  # not polled: shown as the best informed node sees them
        table.add_row(node.http or "-", node.name, node.state, "-", "-")
    create_console().print(table)


def _print_store_status(views: StatusByUrl) -> None:
    """Print that a SQL or Redis store responds, and its pause. It has no leader, term or log, although its response names them."""
    for url, view in views.items():
        if isinstance(view, holdfast.ClusterInfo):
            print_line(f"{url}: the store responds")
            if view.pause is not None:
                finding = grant_pause.build_finding(view.pause)
                print_wrapped(finding.seen)
                print_advice(finding.advice)


def _print_errors(views: StatusByUrl) -> None:
    for url, view in views.items():
        if isinstance(view, holdfast.HoldfastError):
            print_warning(str(view) if url in str(view) else f"{url}: {view}")
