"""Polling of all nodes of a cluster, also if the endpoints are proxies that choose a node for each request."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from holdfast import wire
from holdfast.errors import HoldfastError, Unreachable
from holdfast.monitoring.health.cluster_poll import (
    ClusterPoll,
    collect_reports,
    find_live_members,
    find_members,
)
from holdfast.monitoring.health.mixed_clusters import are_of_different_clusters
from holdfast.monitoring.health.stalled_nodes import find_stalls
from holdfast.protocol.cluster.stalls import parse_stall
from holdfast.results.reports import view_of

if TYPE_CHECKING:
    import ssl

    from holdfast.api.asynchronous import AsyncClient

POLLS_MAX: Final = 30
"""The most polls for finding all members. A proxy that chooses at random hides one of five nodes in 0.6 % of cases."""

DIRECT_POLLS: Final = 8
"""The number of polls that must reach the same nodes before the endpoints count as direct addresses."""

PROBE_SECONDS: Final = 1.0
"""The timeout for asking a member at its own address. A stalled node answers at once."""


async def poll_all_members(client: AsyncClient, tls: ssl.SSLContext | None = None) -> ClusterPoll:
    """Poll the endpoints until every member has answered, or until it is clear that the others cannot be reached.

    A proxy with health checks hides a stalled node, so members that seem down are also asked at their own addresses.
    """
    first = poll = collect_reports(await client.reports())
    for count in range(1, POLLS_MAX):
        if len(poll.errors_by_url) > len(find_stalls(poll)):
            return poll  # an endpoint has failed, perhaps after a long timeout
        is_direct = count >= DIRECT_POLLS and poll == first
        if is_direct or (poll.reports and not _find_unseen_members(poll)):
            break
        poll = _merge_polls(poll, collect_reports(await client.reports()))
    if down := _find_unseen_members(poll) - find_live_members(poll):
        stalled = await _probe_members(client, down, tls)
        poll = ClusterPoll(poll.reports, {**poll.errors_by_url, **stalled})
    return poll


def _find_unseen_members(poll: ClusterPoll) -> set[str]:
    stalled = {stall.node for stall in find_stalls(poll).values()}
    return find_members(poll) - poll.by_node.keys() - stalled


def _merge_polls(earlier: ClusterPoll, later: ClusterPoll) -> ClusterPoll:
    """Combine two polls, keeping one report or stall of each node. Namesakes in different clusters are different nodes."""
    errors = dict(earlier.errors_by_url)
    known = {stall.node for stall in find_stalls(earlier).values()}
    stalls = find_stalls(later)
    for url, error in later.errors_by_url.items():
        if url not in stalls:
            errors[f"{url} (another request)" if url in errors else url] = error
        elif stalls[url].node not in known:
            errors[f"{url} ({stalls[url].node})"] = error
    reports = list(earlier.reports)
    for report in later.reports:
        namesakes = (view_of(each) for each in reports if each.node == report.node)
        if all(are_of_different_clusters(view_of(report), each) for each in namesakes):
            reports.append(report)
    return ClusterPoll(tuple(reports), errors)


async def _probe_members(
    client: AsyncClient, names: set[str], tls: ssl.SSLContext | None
) -> dict[str, HoldfastError]:
    """Probe the members in `names` directly, bypassing any proxy. Return an error, by URL, for each that reports being stalled."""
    statuses = (await client.statuses()).values()
    urls = sorted(
        {
            member.http
            for status in statuses
            if not isinstance(status, HoldfastError)
            for member in status.nodes
            if member.name in names and member.http
        }
    )
    details = await asyncio.gather(*(_read_liveness(url, tls) for url in urls))
    return {
        url: Unreachable(detail)
        for url, detail in zip(urls, details, strict=True)
        if parse_stall(detail) is not None
    }


async def _read_liveness(url: str, tls: ssl.SSLContext | None) -> str:
    """Return the start of a node's response to a liveness probe, which needs no credential, or "" if there is none."""
    import aiohttp

    try:
        async with (
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(PROBE_SECONDS)) as http,
            http.get(url + wire.HEALTH_PATH, ssl=tls or True, allow_redirects=False) as response,
        ):
            return (await response.content.read(wire.BODY_BYTES_MAX)).decode(errors="replace")
    except aiohttp.ClientError, OSError:
        return ""  # the other findings already report the member as down
