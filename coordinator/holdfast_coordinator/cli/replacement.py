"""`replace-node NODE --config FILE`: replaces a dead machine by another one, step by step, while the cluster serves.

    1  check: every other node answers, is ready, and has the same epoch; they have a leader and are a majority; NODE is down
    2  each of the others reads the new address from its cluster.yml, one after another, and is checked again
    3  NODE answers at its new address, with the same epoch
    4  its empty directory is admitted through the log (as when only a disk was lost)
    5  NODE is ready: it has all data, and votes from the next term on

Rule: if a condition is not met, the command ends with a sentence, before the first step or between two steps. Run again, it
continues from the state of the cluster; nothing is stored here. docs/operations/replacing-a-node.md says why each step is safe by itself.
The responses of the nodes and the time come in through `ReplacementApi`.
"""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Protocol

from holdfast import wire
from holdfast.cli.admin_api import open_http_session
from holdfast.cli.connection import REQUEST_TIMEOUT_SECONDS
from holdfast_coordinator.cli.config_loading import handle_server_errors

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    import aiohttp

    from holdfast_coordinator.config import ClusterConfig


POLL_INTERVAL_SECONDS: Final = 0.5


class UnsafeReplacementError(Exception):
    """The next step is not safe and was not done. The text tells the operator what to mend before the next attempt."""


@dataclass(frozen=True, slots=True)
class NodeAddresses:
    """Where a node is, as cluster.yml says: a URL, and host and port."""

    http: str
    raft: str


@dataclass(frozen=True, slots=True)
class ReplacementPlan:
    """What is to become of `node`. `without`: other nodes that are known to be down, and are not asked."""

    cluster: str
    epoch: int
    node: str
    addresses: Mapping[str, NodeAddresses]
    without: frozenset[str] = frozenset()

    @property
    def other_nodes(self) -> list[str]:
        return [each for each in self.addresses if each != self.node and each not in self.without]


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """The response of one node: the fields of `GET /v1/cluster`, and whether it is ready."""

    cluster: str
    epoch: int
    leader: str | None
    states: Mapping[str, str]
    addresses: Mapping[str, NodeAddresses]
    is_ready: bool


class ReplacementApi(Protocol):
    """The cluster, and the clock."""

    async def fetch_status(self, node: str) -> NodeStatus | None:
        """None: it does not answer."""

    async def reload(self, node: str) -> str | None:
        """Have it read its cluster.yml. The sentence with which it refuses; None: it has."""

    async def admit(self, by: str, node: str) -> str | None:
        """Have `by` admit `node`. The sentence with which it refuses; None: it is admitted."""

    async def is_listening(self, address: str) -> bool:
        """Whether anybody accepts connections there."""

    async def wait(self) -> bool:
        """Let a moment pass. False: all the time there was has passed."""


async def replace_machine(
    plan: ReplacementPlan, api: ReplacementApi, report_progress: Callable[[str], None]
) -> None:
    """Do what is left to be done. Raises `UnsafeReplacementError`."""
    reported = await check_other_nodes(plan, api)
    if all(
        _is_connected_to_replacement(plan, each) for each in reported.values()
    ) and await _is_replacement_ready(plan, api):
        report_progress(f"{plan.node} is back already; there is nothing to do")
        return
    await _check_old_node_stopped(plan, api, reported)
    for name in plan.other_nodes:
        if reported[name].epoch == plan.epoch:
            continue
        if (refusal := await api.reload(name)) is not None:
            raise UnsafeReplacementError(f"{name} does not take over the new address: {refusal}")
        report_progress(f"{name} looks for {plan.node} at {plan.addresses[plan.node].raft}")
        await check_other_nodes(plan, api)
    await _wait_until_started(plan, api, report_progress)
    if await _admit_replacement(plan, api):
        report_progress(f"{plan.node} is admitted")
    await _wait_until_ready(plan, api)
    report_progress(f"{plan.node} has caught up, and counts again")


async def check_other_nodes(plan: ReplacementPlan, api: ReplacementApi) -> dict[str, NodeStatus]:
    """The reports of the other nodes, if it is safe to continue. Raises `UnsafeReplacementError`."""
    others = plan.other_nodes
    majority = len(plan.addresses) // 2 + 1
    if len(others) < majority:
        raise UnsafeReplacementError(
            f"{len(others)} of {len(plan.addresses)} nodes are left without {plan.node}, which is no majority: nothing that was "
            "acknowledged can be vouched for by them. Bring another node back with its directory, or restore a backup"
        )
    reported = {}
    for name in others:
        each = await api.fetch_status(name)
        if each is None:
            raise UnsafeReplacementError(
                f"{name} does not answer at {plan.addresses[name].http}; bring it back first, one node at a time. (If it is lost "
                f"too, and the others are a majority: --without {name})"
            )
        reported[name] = each
    for name, each in reported.items():
        if reason := _find_replacement_blocker(plan, each):
            raise UnsafeReplacementError(f"{name} {reason}")
    if len(leaders := {each.leader for each in reported.values()}) > 1:
        raise UnsafeReplacementError(
            f"the nodes name different leaders ({', '.join(map(str, leaders))}); try again"
        )
    return reported


def _find_replacement_blocker(plan: ReplacementPlan, reported: NodeStatus) -> str | None:
    """Why this node's state does not allow the replacement of `plan.node`."""
    if reported.cluster != plan.cluster:
        return f"is of cluster {reported.cluster}, and the file of {plan.cluster}"
    if reported.epoch not in (plan.epoch - 1, plan.epoch):
        return (
            f"goes by epoch {reported.epoch}, and the file has {plan.epoch}: a change raises it by one. Give every node the newest "
            "cluster.yml, and restart those that have missed a change"
        )
    if reported.addresses.keys() != plan.addresses.keys():
        return "knows other nodes than the file names; write those into it that `holdfast members` shows"
    moved = [
        name
        for name, place in plan.addresses.items()
        if name != plan.node and reported.addresses[name] != place
    ]
    if moved:
        return f"has another address for {moved[0]} than the file; change one node at a time"
    if reported.leader is None or not reported.is_ready:
        return "is not ready: it knows no leader, or has not caught up yet"
    return None


async def _check_old_node_stopped(
    plan: ReplacementPlan, api: ReplacementApi, reported: Mapping[str, NodeStatus]
) -> None:
    """The old node must be down: otherwise the new one would replace it, and entries that only the old one has would be lost."""
    new = plan.addresses[plan.node]
    old: set[str] = set()
    for name, each in reported.items():
        if each.epoch == plan.epoch:
            if each.addresses[plan.node] != new:
                raise UnsafeReplacementError(
                    f"{name} has epoch {plan.epoch} too, but another address for {plan.node}; raise epoch in the file"
                )
            continue
        if each.addresses[plan.node] == new:
            raise UnsafeReplacementError(
                f"the file has a new epoch, but no new address for {plan.node}"
            )
        if each.states[plan.node] != "unreachable":
            raise UnsafeReplacementError(
                f"{name} is connected with {plan.node}; stop it first, or leave it where it is"
            )
        old |= {each.addresses[plan.node].raft, _host_and_port(each.addresses[plan.node].http)}
    for address in sorted(old - {new.raft, _host_and_port(new.http)}):
        if await api.is_listening(address):
            raise UnsafeReplacementError(
                f"the old {plan.node} still answers at {address}; stop it first, and see that it does not start again"
            )


def _is_connected_to_replacement(plan: ReplacementPlan, reported: NodeStatus) -> bool:
    gone = reported.states[plan.node] == "unreachable"
    return (
        reported.epoch == plan.epoch
        and reported.addresses[plan.node] == plan.addresses[plan.node]
        and not gone
    )


async def _is_replacement_ready(plan: ReplacementPlan, api: ReplacementApi) -> bool:
    status = await api.fetch_status(plan.node)
    return status is not None and status.is_ready and status.epoch == plan.epoch


async def _wait_until_started(
    plan: ReplacementPlan, api: ReplacementApi, report_progress: Callable[[str], None]
) -> None:
    place = plan.addresses[plan.node]
    notified = False
    while (status := await api.fetch_status(plan.node)) is None:
        if not notified:
            report_progress(
                f"waiting for {plan.node} at {place.http}: start it there (holdfast serve --node {plan.node})"
            )
            notified = True
        if not await api.wait():
            raise UnsafeReplacementError(
                f"{plan.node} does not answer at {place.http}; start it there with an empty data directory and the new "
                "cluster.yml, then ask again"
            )
    if (status.cluster, status.epoch) != (plan.cluster, plan.epoch):
        raise UnsafeReplacementError(
            f"{plan.node} was started with another cluster.yml (cluster {status.cluster}, epoch {status.epoch}); give it "
            "the new one"
        )


async def _admit_replacement(plan: ReplacementPlan, api: ReplacementApi) -> bool:
    """False: it came back with the directory that the cluster knows. A node that is not connected with the new one yet refuses, and
    so does one that has admitted it already."""
    while True:
        await check_other_nodes(plan, api)
        refusals = []
        for name in plan.other_nodes:
            if (refusal := await api.admit(name, plan.node)) is None:
                return True
            refusals.append(refusal)
        if await _is_replacement_ready(plan, api):
            return False
        if not await api.wait():
            raise UnsafeReplacementError(f"{plan.node} is not admitted: {refusals[0]}")


async def _wait_until_ready(plan: ReplacementPlan, api: ReplacementApi) -> None:
    while not await _is_replacement_ready(plan, api):
        if not await api.wait():
            raise UnsafeReplacementError(
                f"{plan.node} is admitted, and has not caught up yet; ask again later"
            )


def _host_and_port(url: str) -> str:
    """Host and port of a URL."""
    return url.partition("://")[2].rstrip("/")


class PollTimer:
    """How long a person waits."""

    def __init__(self, seconds: float) -> None:
        self._deadline = time.monotonic() + seconds  # noqa: TID251 - a person's time

    async def wait(self) -> bool:
        """Let a moment pass. False: all the time there was has passed."""
        await asyncio.sleep(POLL_INTERVAL_SECONDS)
        return time.monotonic() < self._deadline  # noqa: TID251 - a person's time


class HttpReplacementApi(PollTimer):
    """Fulfils `ReplacementApi` for a running cluster. `addresses`: where to ask each node."""

    def __init__(
        self,
        http: aiohttp.ClientSession,
        addresses: Mapping[str, NodeAddresses],
        wait_seconds: float,
    ) -> None:
        super().__init__(wait_seconds)
        self._http = http
        self._addresses = addresses

    async def fetch_status(self, node: str) -> NodeStatus | None:
        status, view = await self._request("GET", node, f"{wire.API_PREFIX}/cluster")
        if status != 200:
            return None
        ready, _ = await self._request("GET", node, "/readyz")
        members = view["nodes"]
        return NodeStatus(
            view["cluster"],
            view.get("epoch", 0),
            view["leader"],
            {each["name"]: each["state"] for each in members},
            {each["name"]: NodeAddresses(each["http"], each["raft"]) for each in members},
            ready == 200,
        )

    async def reload(self, node: str) -> str | None:
        status, payload = await self._request("POST", node, f"{wire.API_PREFIX}/cluster/reload")
        return None if status == 200 else _error_detail(status, payload)

    async def admit(self, by: str, node: str) -> str | None:
        path = f"{wire.API_PREFIX}/cluster/replace-node"
        status, payload = await self._request("POST", by, path, {"node": node})
        return None if status == 200 else _error_detail(status, payload)

    async def is_listening(self, address: str) -> bool:
        host, _, port = address.rpartition(":")
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_SECONDS):
                _, writer = await asyncio.open_connection(host.strip("[]"), int(port))
        except OSError:
            return False
        writer.close()
        return True

    async def _request(
        self, method: str, node: str, path: str, body: dict[str, Any] | None = None
    ) -> tuple[int, dict[str, Any]]:
        """Status and answer; 0: there was none."""
        import aiohttp

        url = f"{self._addresses[node].http.rstrip('/')}{path}"
        try:
            async with self._http.request(method, url, json=body) as response:
                return response.status, await response.json(content_type=None)
        except (aiohttp.ClientError, TimeoutError, ValueError):
            return 0, {}


def _error_detail(status: int, payload: Mapping[str, Any]) -> str:
    return str(payload.get("detail", f"it answered {status}" if status else "it does not answer"))


async def replace_over_http(
    plan: ReplacementPlan, wait_seconds: float, report_progress: Callable[[str], None]
) -> None:
    """The whole of it, against the cluster that `plan` names. Raises `UnsafeReplacementError`."""
    import aiohttp

    timeout = aiohttp.ClientTimeout(total=REQUEST_TIMEOUT_SECONDS)
    async with open_http_session(timeout) as http:
        await replace_machine(
            plan, HttpReplacementApi(http, plan.addresses, wait_seconds), report_progress
        )


@handle_server_errors()
def plan_replacement(config: ClusterConfig, node: str, without: frozenset[str]) -> ReplacementPlan:
    """How `node` comes back at the address that `config` has for it. Raises Refusal: there is no such node."""
    for name in (node, *without):
        config.node(name)
    return ReplacementPlan(
        config.cluster_id, config.epoch, node, addresses_by_node(config), without
    )


def addresses_by_node(config: ClusterConfig) -> dict[str, NodeAddresses]:
    """Where each node is, by its name."""
    return {
        each.name: NodeAddresses(config.http_url(each), str(each.raft)) for each in config.nodes
    }
