"""The `holdfast reload` command, which makes the nodes read their cluster.yml again."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import click
import msgspec

from holdfast.cli import exit_codes
from holdfast.cli.cluster import admin_api
from holdfast.cli.connection import endpoints_option
from holdfast.cli.options import json_option
from holdfast.cli.output import fail, print_json, print_line
from holdfast.monitoring.health.mixed_clusters import find_mixed_clusters, format_mixed_clusters
from holdfast.protocol.cluster.node_report import NodeReportView
from holdfast.protocol.decoding import decode_response
from holdfast.protocol.views import ConfigReloadedView

if TYPE_CHECKING:
    import aiohttp


class _ReloadResult(msgspec.Struct):
    """The result of reloading one node, as `--json` prints it."""

    url: str
    node: str | None = None
    outcome: str = "reloaded"
    detail: str | None = None
    needs_restart: tuple[str, ...] = ()
    outdated_limits: tuple[str, ...] = ()


@click.command(short_help="Make the nodes read their cluster.yml again.")
@endpoints_option
@json_option
def reload(endpoints: str, as_json: bool) -> None:
    """Make every node in --endpoints read its own cluster.yml again, as SIGHUP does.

    This applies access rules, cluster secrets and rate limits without a restart. A node that refuses its file keeps its
    settings. Changed settings that need a restart, or `holdfast limits apply`, are named until they are in force.

    \b
    Exit codes:
      0   every member of the cluster has accepted its file; some settings may still need a restart
      1   a node refused or did not respond, or --endpoints omits a member
          or leads to different clusters
      69  no node responded
    """
    results, members = asyncio.run(_reload_nodes(admin_api.parse_node_urls(endpoints)))
    accepted = {each.node for each in results if each.outcome in ("reloaded", "incomplete")}
    missing = sorted(members - accepted)
    if as_json:
        print_json({"nodes": msgspec.to_builtins(results), "not_reloaded": missing})
    else:
        for each in results:
            detail = "" if each.detail is None else f": {each.detail}"
            print_line(f"{each.node or each.url}: {each.outcome}{detail}")
    if all(each.outcome == "unreachable" for each in results):
        raise click.exceptions.Exit(exit_codes.UNREACHABLE)
    if missing:
        fail(
            f"no reload was confirmed by {', '.join(missing)}; correct any error above, and retry with every member in --endpoints",
            exit_codes.FAILED,
        )
    if not members:
        raise click.exceptions.Exit(exit_codes.FAILED)


async def _reload_nodes(urls: tuple[str, ...]) -> tuple[list[_ReloadResult], set[str]]:
    """Reload the nodes one at a time, and return each result and the names of the cluster's members.

    Exit before any reload if the nodes belong to different clusters, where one could confirm in place of its namesake.
    """
    async with admin_api.open_http_session(admin_api.ADMIN_TIMEOUT_SECONDS) as http:
        responses = {url: await _read_report(http, url) for url in urls}
        reports = [each for each in responses.values() if isinstance(each, NodeReportView)]
        if (mixed := find_mixed_clusters(reports)) is not None:
            fail(f"nothing was reloaded: {format_mixed_clusters(mixed)}", exit_codes.FAILED)
        results = [
            await _reload_node(http, url, each.node) if isinstance(each, NodeReportView) else each
            for url, each in responses.items()
        ]
    peers = {peer.name for report in reports for peer in report.peers}
    return results, peers | {report.node for report in reports}


async def _read_report(http: aiohttp.ClientSession, url: str) -> NodeReportView | _ReloadResult:
    """Return the report of the node at `url`, or the result that says why it cannot be reloaded."""
    request = admin_api.AdminRequest("GET", "/cluster/node", is_idempotent=True)
    try:
        body = await admin_api.send_to_cluster(http, [url], request)
    except admin_api.AdminRequestError as error:
        return _build_failed_result(url, None, error)
    return decode_response(body, NodeReportView)


def _build_failed_result(
    url: str, node: str | None, error: admin_api.AdminRequestError
) -> _ReloadResult:
    if node is not None and error.may_have_acted:
        return _ReloadResult(url, node, "unknown", str(error))
    return _ReloadResult(url, node, "refused" if error.code else "unreachable", str(error))


async def _reload_node(http: aiohttp.ClientSession, url: str, node: str) -> _ReloadResult:
    """Reload one node and return the result."""
    request = admin_api.AdminRequest("POST", "/cluster/reload")
    try:
        body = await admin_api.send_to_cluster(http, [url], request)
    except admin_api.AdminRequestError as error:
        return _build_failed_result(url, node, error)
    view = decode_response(body, ConfigReloadedView)
    pending = {
        "restart the node": view.needs_restart,
        "run `holdfast limits apply`": view.outdated_limits,
    }
    steps = [f"{step} to apply {', '.join(names)}" for step, names in pending.items() if names]
    if not steps:
        return _ReloadResult(url, node)
    detail = "; ".join([*steps, "the other settings are in force"])
    return _ReloadResult(url, node, "incomplete", detail, view.needs_restart, view.outdated_limits)
