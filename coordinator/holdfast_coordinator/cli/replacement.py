"""Replaces a failed node with a new machine while the cluster serves (`holdfast replace-node --config`).

    1  check that the other nodes are ready, share an epoch and a leader, and form a quorum, and that the old node is down
    2  make the other nodes reload cluster.yml one at a time, repeating the check after each
    3  wait for the new node to respond at its new address, with the same epoch
    4  admit its empty data directory through the Raft log, as after a lost disk
    5  wait until it has caught up; it votes from the next term on

A failed precondition stops the procedure between steps. No progress is stored: a second run resumes from the cluster's
state. `raft/membership/peers.py` explains why it is safe to admit the new directory.
"""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Protocol

from holdfast import wire
from holdfast.cli.cluster.admin_api import (
    AdminRequest,
    AdminRequestError,
    classify_probe_failure,
    error_from_failure,
    open_http_session,
    send_to_cluster,
)
from holdfast.cli.connection import REQUEST_TIMEOUT_SECONDS
from holdfast.monitoring.health import denials
from holdfast.protocol.cluster.advice import LOST_QUORUM_ADVICE
from holdfast.protocol.decoding import decode_response
from holdfast.protocol.views import ClusterView
from holdfast_coordinator.cli.catch_up import CatchUpProgress, parse_why_not_ready
from holdfast_coordinator.cli.config_loading import exit_on_import_or_config_error
from holdfast_coordinator.cli.joining import is_listening
from holdfast_coordinator.raft.ports import COPYING, REPLAYING

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    import aiohttp

    from holdfast_coordinator.config import ClusterConfig


POLL_INTERVAL_SECONDS: Final = 0.5


class UnsafeReplacementError(Exception):
    """A node replacement stopped before an unsafe step; the message says what to fix."""


@dataclass(frozen=True, slots=True)
class NodeAddresses:
    """A node's HTTP URL and Raft `host:port`."""

    http: str
    raft: str


@dataclass(frozen=True, slots=True)
class ReplacementPlan:
    """The node to replace and the cluster configuration that should result.

    `without` names other nodes that are known to be down and are not contacted.
    """

    cluster: str
    epoch: int
    node: str
    addresses: Mapping[str, NodeAddresses]
    without: frozenset[str] = frozenset()

    @property
    def surviving_node_names(self) -> list[str]:
        """The names of all nodes except the one being replaced and those known to be down."""
        return [each for each in self.addresses if each != self.node and each not in self.without]


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """One node's view of the cluster, from `GET /v1/cluster`, and its readiness."""

    cluster: str
    epoch: int
    leader: str | None
    states: Mapping[str, str]
    addresses: Mapping[str, NodeAddresses]
    is_ready: bool
    why_not_ready: str = ""


class ReplacementApi(Protocol):
    """The cluster requests and the timer that a node replacement needs."""

    async def fetch_status(self, node: str) -> NodeStatus | None:
        """Return a node's status, or None if it does not respond."""

    async def reload_node_config(self, node: str) -> str | None:
        """Make a node reload cluster.yml; return its error message, or None on success."""

    async def admit_replacement(self, by: Sequence[str], node: str) -> str | None:
        """Admit `node` to the cluster through one of the nodes `by`; return the error message, or None on success."""

    async def is_listening(self, address: str) -> bool:
        """Return whether `address` accepts TCP connections."""

    async def wait_for_next_poll(self) -> bool:
        """Sleep for one poll interval, and return False once the deadline has passed."""

    def restart_timer(self) -> None:
        """Restart the timeout from now, with its full duration."""


async def run_node_replacement(
    plan: ReplacementPlan, api: ReplacementApi, report_progress: Callable[[str], None]
) -> None:
    """Carry out the remaining steps of a node replacement, or raise `UnsafeReplacementError`."""
    reported = await check_surviving_quorum(plan, api)
    if all(
        _is_connected_to_replacement(plan, each) for each in reported.values()
    ) and await _is_replacement_ready(plan, api):
        report_progress(f"{plan.node} has already rejoined the cluster; there is nothing to do")
        return
    await _check_old_node_stopped(plan, api, reported)
    for name in plan.surviving_node_names:
        if reported[name].epoch == plan.epoch:
            continue
        if (refusal := await api.reload_node_config(name)) is not None:
            raise UnsafeReplacementError(
                f"{name} did not confirm the reload of the new address: {refusal}"
            )
        report_progress(f"{name} now connects to {plan.node} at {plan.addresses[plan.node].raft}")
        await check_surviving_quorum(plan, api)
    await _wait_until_started(plan, api, report_progress)
    if await _admit_replacement(plan, api):
        report_progress(f"{plan.node} is admitted")
    await _wait_until_ready(plan, api, report_progress)
    report_progress(f"{plan.node} has caught up and counts towards the quorum again")


async def check_surviving_quorum(
    plan: ReplacementPlan, api: ReplacementApi
) -> dict[str, NodeStatus]:
    """Check that the surviving nodes form a healthy quorum, and return their statuses.

    Raises `UnsafeReplacementError` otherwise.
    """
    others = plan.surviving_node_names
    majority = len(plan.addresses) // 2 + 1
    if len(others) < majority:
        raise UnsafeReplacementError(
            f"only {len(others)} of {len(plan.addresses)} nodes remain without {plan.node}, which is not a quorum, so "
            f"acknowledged writes may be missing. Restart another node with its data directory. {LOST_QUORUM_ADVICE}"
        )
    reported = {}
    for name in others:
        each = await api.fetch_status(name)
        if each is None:
            raise UnsafeReplacementError(
                f"{name} does not respond at {plan.addresses[name].http}; restart it first. If it is lost too and the "
                f"remaining nodes form a quorum, pass --without {name}. {LOST_QUORUM_ADVICE}"
            )
        reported[name] = each
    for name, each in reported.items():
        if reason := _find_replacement_blocker(plan, each):
            raise UnsafeReplacementError(f"{name} {reason}")
    if len(leaders := {each.leader for each in reported.values()}) > 1:
        raise UnsafeReplacementError(
            f"the nodes report different leaders ({', '.join(map(str, leaders))}); retry after the election"
        )
    return reported


def _find_replacement_blocker(plan: ReplacementPlan, reported: NodeStatus) -> str | None:
    """Return why a surviving node's status prevents the replacement, or None."""
    if reported.cluster != plan.cluster:
        return (
            f"belongs to cluster {reported.cluster}, but the file describes cluster {plan.cluster}"
        )
    if reported.epoch not in (plan.epoch - 1, plan.epoch):
        return (
            f"uses epoch {reported.epoch}, but the file has {plan.epoch}; each address change must increase epoch by one. "
            "Give every node the newest cluster.yml, and restart those that missed a change"
        )
    if reported.addresses.keys() != plan.addresses.keys():
        return "has different members than the file; update the file to match `holdfast members`"
    moved = [
        name
        for name, place in plan.addresses.items()
        if name != plan.node and reported.addresses[name] != place
    ]
    if moved:
        return f"has a different address for {moved[0]} than the file; change one node at a time"
    if reported.leader is None:
        return f"is not ready: it knows no leader. Start and reconnect the other nodes. {LOST_QUORUM_ADVICE}"
    if not reported.is_ready:
        return "is not ready: it has not caught up yet"
    return None


async def _check_old_node_stopped(
    plan: ReplacementPlan, api: ReplacementApi, reported: Mapping[str, NodeStatus]
) -> None:
    """Raise `UnsafeReplacementError` unless the node being replaced is down.

    Replacing a running node would lose the log entries that only it has.
    """
    new = plan.addresses[plan.node]
    old: set[str] = set()
    for name, each in reported.items():
        if each.epoch == plan.epoch:
            if each.addresses[plan.node] != new:
                raise UnsafeReplacementError(
                    f"{name} already uses epoch {plan.epoch} with a different address for {plan.node}; raise epoch in the file"
                )
            continue
        if each.addresses[plan.node] == new:
            raise UnsafeReplacementError(
                f"the file has a new epoch, but no new address for {plan.node}"
            )
        if each.states[plan.node] != "unreachable":
            raise UnsafeReplacementError(
                f"{name} is still connected to {plan.node}; stop the old node before replacing it"
            )
        old |= {each.addresses[plan.node].raft, _host_and_port(each.addresses[plan.node].http)}
    for address in sorted(old - {new.raft, _host_and_port(new.http)}):
        if await api.is_listening(address):
            raise UnsafeReplacementError(
                f"the old {plan.node} is still listening at {address}; stop it and prevent it from restarting"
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
        if not await api.wait_for_next_poll():
            raise UnsafeReplacementError(
                f"{plan.node} does not respond at {place.http}; start it there with an empty data directory and the new "
                "cluster.yml, then retry"
            )
    if (status.cluster, status.epoch) != (plan.cluster, plan.epoch):
        raise UnsafeReplacementError(
            f"{plan.node} was started with a different cluster.yml (cluster {status.cluster}, epoch {status.epoch}); "
            "restart it with the new file"
        )


async def _admit_replacement(plan: ReplacementPlan, api: ReplacementApi) -> bool:
    """Admit the replacement node to the cluster. Return False if the node still has its data, or was already admitted.

    Every peer is tried, because a peer rejects the request if it is not yet connected to the node or has already admitted it.
    """
    while True:
        await check_surviving_quorum(plan, api)
        if (error := await api.admit_replacement(plan.surviving_node_names, plan.node)) is None:
            return True
        status = await api.fetch_status(plan.node)
        if status is not None and (
            status.is_ready or status.why_not_ready.startswith((COPYING, REPLAYING))
        ):
            return False
        if not await api.wait_for_next_poll():
            raise UnsafeReplacementError(f"the admission of {plan.node} was not confirmed: {error}")


async def _wait_until_ready(
    plan: ReplacementPlan, api: ReplacementApi, report_progress: Callable[[str], None]
) -> None:
    """Wait until the new node is ready. The timeout restarts whenever the node makes progress in catching up."""
    progress = CatchUpProgress(plan.node, report_progress)
    while True:
        status = await api.fetch_status(plan.node)
        if status is not None and status.is_ready and status.epoch == plan.epoch:
            return
        reason = "it does not respond" if status is None else status.why_not_ready
        if progress.record_poll(reason):
            api.restart_timer()
        if not await api.wait_for_next_poll():
            because = f" ({reason})" if reason else ""
            raise UnsafeReplacementError(
                f"{plan.node} is admitted but has not caught up yet{because}; run the command again later"
            )


def _host_and_port(url: str) -> str:
    """Return the `host:port` part of a base URL."""
    return url.partition("://")[2].rstrip("/")


class PollTimer:
    """A timer that paces a polling loop and tracks its deadline."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self.restart_timer()

    def restart_timer(self) -> None:
        """Restart the timeout from now, with its full duration."""
        self._deadline = time.monotonic() + self._seconds  # noqa: TID251 - a command-line timeout

    async def wait_for_next_poll(self) -> bool:
        """Sleep for one poll interval, and return False once the deadline has passed."""
        await asyncio.sleep(POLL_INTERVAL_SECONDS)
        return time.monotonic() < self._deadline  # noqa: TID251 - a command-line timeout


_DENIALS_BY_STATUS: Final = {401: denials.UNAUTHENTICATED, 403: denials.FORBIDDEN}


class HttpReplacementApi(PollTimer):
    """The HTTP client that carries out node replacement requests on a running cluster."""

    def __init__(
        self,
        http: aiohttp.ClientSession,
        addresses: Mapping[str, NodeAddresses],
        wait_seconds: float,
    ) -> None:
        super().__init__(wait_seconds)
        self._http = http
        self._addresses = addresses
        self._may_have_admitted = False

    async def fetch_status(self, node: str) -> NodeStatus | None:
        """Return a node's status, or None if it does not respond."""
        status, body = await self._get(node, f"{wire.API_PREFIX}/cluster")
        if status != 200:
            return None
        ready, problem = await self._get(node, "/readyz")
        view = decode_response(body, ClusterView)
        members = view.nodes
        return NodeStatus(
            view.cluster,
            view.epoch,
            view.leader,
            {each.name: each.state for each in members},
            {each.name: NodeAddresses(each.http or "", each.raft or "") for each in members},
            ready == 200,
            parse_why_not_ready(problem),
        )

    async def reload_node_config(self, node: str) -> str | None:
        """Make a node reload cluster.yml; return its error message, or None on success."""
        try:
            await send_to_cluster(
                self._http, [self._url_of(node)], AdminRequest("POST", "/cluster/reload")
            )
        except AdminRequestError as error:
            return error.describe_outcome()
        return None

    async def admit_replacement(self, by: Sequence[str], node: str) -> str | None:
        """Admit `node` to the cluster through one of the nodes `by`; return the error message, or None on success.

        A repeated request is refused. So if an earlier one may have succeeded, a later refusal is an unknown outcome.
        """
        request = AdminRequest("POST", "/cluster/replace-node", {"node": node}, is_idempotent=True)
        try:
            await send_to_cluster(self._http, [self._url_of(name) for name in by], request)
        except AdminRequestError as error:
            error.may_have_acted = self._may_have_admitted = (
                self._may_have_admitted or error.may_have_acted
            )
            return error.describe_outcome()
        return None

    async def is_listening(self, address: str) -> bool:
        """Return whether `address` accepts TCP connections."""
        return await is_listening(address)

    def _url_of(self, node: str) -> str:
        return self._addresses[node].http.rstrip("/")

    async def _get(self, node: str, path: str) -> tuple[int, dict[str, Any]]:
        """Send `GET path` to `node`, and return the HTTP status (0 if there was no response) and the JSON body.

        Raises `UnsafeReplacementError` if the node denies access, so that a running node is not mistaken for a lost one.
        """
        import aiohttp

        try:
            async with self._http.get(self._url_of(node) + path) as response:
                if (denial := _DENIALS_BY_STATUS.get(response.status)) is not None:
                    raise UnsafeReplacementError(f"{node} at {self._url_of(node)}: {denial}")
                return response.status, await response.json(content_type=None)
        except (aiohttp.ClientError, TimeoutError, ValueError) as error:
            failure = classify_probe_failure(self._url_of(node), error)
            if failure.is_tls_failure:
                raise UnsafeReplacementError(str(error_from_failure(failure))) from error
            return 0, {}


async def replace_over_http(
    plan: ReplacementPlan, wait_seconds: float, report_progress: Callable[[str], None]
) -> None:
    """Replace a node of a running cluster, or raise `UnsafeReplacementError`."""
    async with open_http_session(REQUEST_TIMEOUT_SECONDS) as http:
        await run_node_replacement(
            plan, HttpReplacementApi(http, plan.addresses, wait_seconds), report_progress
        )


@exit_on_import_or_config_error()
def plan_replacement(config: ClusterConfig, node: str, without: frozenset[str]) -> ReplacementPlan:
    """Build the plan for moving `node` to its address in `config`, or exit if a node name is unknown."""
    for name in (node, *without):
        config.node(name)
    return ReplacementPlan(
        config.cluster_id, config.epoch, node, addresses_by_node(config), without
    )


def addresses_by_node(config: ClusterConfig) -> dict[str, NodeAddresses]:
    """Return the HTTP and Raft addresses of each configured node, keyed by name."""
    return {
        each.name: NodeAddresses(config.http_url(each), str(each.raft)) for each in config.nodes
    }
