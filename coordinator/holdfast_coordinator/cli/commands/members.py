"""The `holdfast members` commands, which list, add and remove nodes of a running cluster.

The leader rejects unsafe changes; these commands print its reason.
"""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from holdfast.cli import exit_codes
from holdfast.cli.cluster import admin_api
from holdfast.cli.connection import REQUEST_TIMEOUT_SECONDS, endpoints_option
from holdfast.cli.errors import exit_on_exception
from holdfast.cli.options import json_option, wait_option
from holdfast.cli.output import (
    create_console,
    create_table,
    fail,
    print_json,
    print_line,
    print_notice,
)
from holdfast.protocol.cluster.advice import advise_on_wrong_http_address
from holdfast.protocol.decoding import decode_response
from holdfast.protocol.views import ClusterView
from holdfast_coordinator.cli import catch_up, joining, membership
from holdfast_coordinator.cli.config_loading import config_option, load_config, resolve_config_path
from holdfast_coordinator.cli.replacement import (
    NodeAddresses,
    PollTimer,
    addresses_by_node,
    plan_replacement,
)


@click.group(invoke_without_command=True, short_help="List, add or remove cluster members.")
@endpoints_option
@json_option
@click.pass_context
def members(context: click.Context, endpoints: str, as_json: bool) -> None:
    """List the cluster's voters and learners, and how many log entries each is behind.

    The subcommands change the membership of a running cluster, one node at a time. The Raft log defines it; cluster.yml
    lists only the initial members, and the addresses that a node contacts at startup.

    \b
    Exit codes:
      0   the members were listed
      69  no node responded, or there is no leader
    """
    if context.invoked_subcommand is not None:
        return
    body = asyncio.run(_fetch_status_body_or_exit(endpoints))
    if body is None:
        fail(
            f"{membership.NO_LEADER_MESSAGE}; run `holdfast status` to check each node",
            exit_codes.UNREACHABLE,
        )
    if as_json:
        print_json(body)
    else:
        _print_members(decode_response(body, ClusterView))


@members.command("add", short_help="Add a running node that has an empty data directory.")
@click.argument("node")
@click.option("--raft", metavar="HOST:PORT", help="The node's address for Raft traffic.")
@click.option("--http", metavar="URL", help="The node's URL for clients.")
@config_option("Read omitted addresses from this file (default: cluster.yml).")
@wait_option(
    600.0, "Time to wait for NODE to become a voter; 0 returns immediately and checks no address."
)
@endpoints_option
@json_option
def add(
    node: str,
    raft: str | None,
    http: str | None,
    config_path: Path | None,
    wait_seconds: float,
    endpoints: str,
    as_json: bool,
) -> None:
    """Add NODE to the running cluster.

    Start NODE first, with an empty data directory and a cluster.yml that lists it and the current members. It joins as
    a learner, copies the state from the leader, and becomes a voter once it has caught up. An address that does
    not answer is named after about ten seconds at most.

    A learner does not vote. The copy lowers the cluster's throughput. It resumes after an interruption, but after a
    change of leader most files are copied again.

    \b
    Exit codes:
      0   NODE is a voter (with --wait 0, a learner)
      1   the request was rejected, an address does not answer, or NODE is still catching up after --wait
      2   invalid arguments
      69  no node responded, there is no leader, or the outcome is unknown
    """
    if raft is None or http is None:
        config = load_config(resolve_config_path(config_path))
        addresses = plan_replacement(config, node, frozenset()).addresses[node]
        raft, http = raft or addresses.raft, http or addresses.http
    if wait_seconds:
        asyncio.run(_refuse_wrong_address(endpoints, node, NodeAddresses(http, raft)))
    asyncio.run(
        admin_api.send_or_exit(
            endpoints, membership.build_add_request(node, NodeAddresses(http, raft))
        )
    )
    votes, problem = False, None
    if wait_seconds:
        print_notice(f"{node} is added as a learner; waiting for its promotion")
        votes, problem = asyncio.run(_wait_until_voter(endpoints, node, http, wait_seconds))
    if as_json:
        print_json({"added": node, "votes": votes})
    else:
        click.echo(
            f"{node} is now a voter" if votes else f"{node} has joined the cluster as a learner"
        )
    if problem is not None:
        fail(problem, exit_codes.FAILED)


@members.command("remove", short_help="Remove a node, whether it is running or not.")
@click.argument("node")
@endpoints_option
@json_option
def remove(node: str, endpoints: str, as_json: bool) -> None:
    """Remove NODE from the running cluster.

    Stop NODE afterwards. The request is rejected if the remaining nodes would have no quorum. If NODE is the leader,
    leadership is transferred first.
    A removed node sends its callers to the others with `no_leader`, and requests in flight have an unknown outcome.
    It can be added again, with its old data directory or an empty one.
    If the outcome is unknown, check `holdfast status` before you repeat the command.

    \b
    Exit codes:
      0   NODE was removed
      1   the request was rejected (see standard error)
      69  no node responded, there is no leader, or the outcome is unknown
    """
    payload = asyncio.run(admin_api.send_or_exit(endpoints, membership.build_remove_request(node)))
    print_json(payload) if as_json else click.echo(f"{node} was removed from the cluster")
    if not as_json:
        print_notice(f"stop {node}, and drop it from cluster.yml and HOLDFAST_ENDPOINTS")


@members.command("apply", short_help="Change the membership to match cluster.yml.")
@config_option("The file that lists the desired members (default: cluster.yml).")
@click.option(
    "--remove", "removes", is_flag=True, help="Also remove members that FILE does not name."
)
@wait_option(1800.0, "Timeout for the whole membership change.")
@endpoints_option
@json_option
@click.pass_context
def apply(
    context: click.Context,
    config_path: Path | None,
    removes: bool,
    wait_seconds: float,
    endpoints: str,
    as_json: bool,
) -> None:
    """Add every node in the configuration file that is not yet a cluster member, one at a time.

    Start the new nodes with empty data directories, before or after running this command. The command is idempotent.
    Without --endpoints, it contacts the nodes listed in the file.

    \b
    Exit codes:
      0  every node in the file is a voter
      1  the change is incomplete (see standard error, and run the command again to resume)
      2  invalid arguments or configuration
    """
    config = load_config(resolve_config_path(config_path))
    wanted = addresses_by_node(config)
    if context.get_parameter_source("endpoints") is ParameterSource.DEFAULT:
        endpoints = config.endpoints
        admin_api.require_tls_of_configured_nodes(endpoints)
    urls = admin_api.parse_node_urls(endpoints)
    report_progress = print_notice if as_json else click.echo
    with exit_on_exception(membership.MembershipChangeError):
        surplus = asyncio.run(
            membership.reconcile_members_over_http(
                config.cluster_id, wanted, urls, wait_seconds, report_progress, removes=removes
            )
        )
    if as_json:
        print_json({"members": [*wanted, *surplus]})
        return
    click.echo(f"{', '.join(wanted)} are voting members of the cluster")
    if surplus:
        click.echo(
            f"members not listed in the file: {', '.join(surplus)}; pass --remove to remove them"
        )


async def _refuse_wrong_address(endpoints: str, node: str, addresses: NodeAddresses) -> None:
    view = await _fetch_cluster_status_or_exit(endpoints)
    if view is None or any(member.name == node for member in view.nodes):
        return  # the cluster's response says what is wrong, if anything
    async with admin_api.open_http_session(REQUEST_TIMEOUT_SECONDS) as http:
        fault = await joining.find_wrong_address(http, view, node, addresses.http, addresses.raft)
    if fault is not None:
        fail(
            f"{node} was not added: {fault}. Correct the address, or pass --wait 0 to skip this check",
            exit_codes.FAILED,
        )


async def _wait_until_voter(
    endpoints: str, node: str, http: str, seconds: float
) -> tuple[bool, str | None]:
    """Return whether `node` became a voter, and what is wrong with it, if anything."""
    fetch_view = partial(_fetch_cluster_status_or_exit, endpoints)
    timer = PollTimer(seconds)
    ask_learner = partial(catch_up.fetch_why_not_ready, http)
    problem = await joining.wait_for_promotion(
        node, fetch_view, timer.wait_for_next_poll, print_notice, ask_learner
    )
    view = await fetch_view()
    fault = view and await joining.find_http_fault(view, node, http)
    if problem is not None:
        return False, f"{problem}. Also, {fault}" if fault else problem
    return True, f"{fault}; {advise_on_wrong_http_address(node)}" if fault else None


async def _fetch_cluster_status_or_exit(endpoints: str) -> ClusterView | None:
    body = await _fetch_status_body_or_exit(endpoints)
    return None if body is None else decode_response(body, ClusterView)


async def _fetch_status_body_or_exit(endpoints: str) -> dict[str, Any] | None:
    async with admin_api.open_http_session(REQUEST_TIMEOUT_SECONDS) as http:
        try:
            return await membership.fetch_leader_body(http, admin_api.parse_node_urls(endpoints))
        except admin_api.AdminRequestError as refused:
            fail(str(refused), refused.exit_code)


def _print_members(view: ClusterView) -> None:
    print_line(f"leader {view.leader}, term {view.term}")
    last = max((member.match_index or 0 for member in view.nodes), default=0)
    table = create_table("NODE", "STATE", "VOTE", "LACKS", "RAFT", "HTTP")
    for member in view.nodes:
        match = member.match_index
        lacks = "-" if match is None else str(last - match)
        vote = "votes" if member.votes else "learns"
        texts = (member.state, vote, lacks, member.raft, member.http)
        table.add_row(member.name, *texts)
    create_console().print(table)
