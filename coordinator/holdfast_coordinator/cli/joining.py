"""Checks the addresses of a node that is being added, and waits for its promotion (`holdfast members add`).

An address is refused beforehand only if the node is evidently running elsewhere. Silence alone proves nothing: the node may
not have started, or a firewall may keep this machine out. The leader's connection then decides.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from holdfast import wire
from holdfast.cli.cluster.address_probe import (
    NO_ANSWER,
    PROBE_TIMEOUT_SECONDS,
    find_http_faults,
    probe_http,
)
from holdfast.protocol.cluster.advice import advise_on_unreachable_learner
from holdfast.protocol.decoding import decode_response
from holdfast.protocol.views import ClusterView
from holdfast_coordinator.cli.catch_up import CatchUpProgress

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    import aiohttp

UNREACHABLE_POLLS_MAX: Final = 20
"""The polls, ten seconds' worth, after which a learner without a connection is reported; a running one needs about two seconds."""
STARTUP_SECONDS: Final = 2.0
"""The time allowed between a starting node's opening of its Raft port and of its HTTP port."""


async def is_listening(address: str) -> bool:
    """Return whether `host:port` accepts TCP connections."""
    host, _, port = address.rpartition(":")
    try:
        async with asyncio.timeout(PROBE_TIMEOUT_SECONDS):
            _, writer = await asyncio.open_connection(host.strip("[]"), int(port))
    except OSError, ValueError, OverflowError:
        return False
    writer.close()
    return True


async def find_http_fault(view: ClusterView, node: str, url: str) -> str | None:
    """Return why `node` is unreachable at `url`, or None. Also return None if the member that sent `view` is unreachable too."""
    urls = {each.name: each.http or "" for each in view.nodes if each.name == view.node}
    fault = (await find_http_faults(view.cluster, urls | {node: url})).get(node)
    return fault and f"the HTTP address {url} of {node} {fault}"


async def find_wrong_address(
    http: aiohttp.ClientSession, view: ClusterView, node: str, url: str, raft: str
) -> str | None:
    """Return which address of a node that is about to be added is evidently wrong, or None."""
    fault = await find_http_fault(view, node, url)
    if fault is not None and fault.endswith(NO_ANSWER):
        if not await is_listening(raft):
            return None
        await asyncio.sleep(STARTUP_SECONDS)
        fault = await find_http_fault(view, node, url)
    if fault is not None or await is_listening(raft):
        return fault
    if await probe_http(view.cluster, node, url) is not None:
        return None  # credentials go only to an address that has answered as a node
    own = await _fetch_own_raft_address(http, node, url)
    if own is not None and await is_listening(own):
        return f"the Raft address {raft} of {node} does not answer; {node} listens at {own}"
    return None


async def _fetch_own_raft_address(http: aiohttp.ClientSession, node: str, url: str) -> str | None:
    """Return the Raft address in the cluster.yml of the node at `url`, or None if it does not say."""
    import aiohttp

    try:
        async with http.get(f"{url.rstrip('/')}{wire.API_PREFIX}/cluster") as response:
            view = decode_response(await response.json(content_type=None), ClusterView)
        return next((each.raft for each in view.nodes if each.name == node), None)
    except aiohttp.ClientError, TimeoutError, ValueError:
        return None


def describe_unreachable_learner(node: str, raft: str) -> str:
    """Return the message that the leader cannot reach a learner, with the remedy."""
    return (
        f"{node} is not connected at its Raft address {raft}; {advise_on_unreachable_learner(node)}"
    )


async def wait_for_promotion(
    node: str,
    fetch_view: Callable[[], Awaitable[ClusterView | None]],
    wait_for_next_poll: Callable[[], Awaitable[bool]],
    report_progress: Callable[[str], None],
    fetch_why_not_ready: Callable[[], Awaitable[str]],
) -> str | None:
    """Wait until the learner `node` is a voter and return None, or return why it is not."""
    reason = catching_up = (
        f"{node} is not a voter yet and is still catching up; check its progress with: holdfast members"
    )
    unreachable_polls, was_connected = 0, False
    progress = CatchUpProgress(node, report_progress)
    while True:
        view = await fetch_view()
        members = {} if view is None else {each.name: each for each in view.nodes}
        if (member := members.get(node)) is not None:
            if member.votes:
                return None
            if member.state == "unreachable":
                reason = describe_unreachable_learner(node, member.raft or "")
                unreachable_polls += 1
            else:
                if not was_connected:
                    report_progress(f"{node} is connected and is catching up")
                reason, unreachable_polls, was_connected = catching_up, 0, True
                progress.record_poll(await fetch_why_not_ready())
        is_hopeless = unreachable_polls >= UNREACHABLE_POLLS_MAX and not was_connected
        if is_hopeless or not await wait_for_next_poll():
            return reason
