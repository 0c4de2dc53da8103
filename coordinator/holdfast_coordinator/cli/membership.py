"""Adds and removes nodes one at a time until the cluster matches cluster.yml (`holdfast members apply`).

No progress is stored: a second run resumes from the leader's view. The leader decides whether a step is safe, and a
rejected step is retried until the timeout.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Protocol

from holdfast.cli.cluster import admin_api
from holdfast.cli.connection import REQUEST_TIMEOUT_SECONDS
from holdfast.monitoring.health.denials import TLS_FAILED
from holdfast.protocol.decoding import decode_response
from holdfast.protocol.views import ClusterView
from holdfast.stores.connection.transport import NotSent
from holdfast.wire import Code
from holdfast_coordinator.cli import catch_up
from holdfast_coordinator.cli.joining import find_wrong_address
from holdfast_coordinator.cli.replacement import NodeAddresses, PollTimer

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    import aiohttp


_NOT_THE_LEADER: Final = "is not the leader"
NO_LEADER_MESSAGE: Final = "no reachable node knows a leader"


class MembershipChangeError(Exception):
    """A requested membership change is impossible or timed out."""


@dataclass(frozen=True, slots=True)
class Member:
    """A cluster member's addresses, whether it is a voter or still a learner, and whether the leader reaches it."""

    addresses: NodeAddresses
    votes: bool
    is_connected: bool = True


@dataclass(frozen=True, slots=True)
class Membership:
    """A cluster's ID and its current members."""

    name: str
    members: Mapping[str, Member]


class MembershipApi(Protocol):
    """The cluster requests and the timer that membership changes need."""

    async def fetch_membership(self) -> Membership | None:
        """Return the cluster's members, or None if no node knows a leader."""

    async def add_member(self, node: str, addresses: NodeAddresses) -> str | None:
        """Add a node to the cluster; return the error message, or None on success."""

    async def remove_member(self, node: str) -> str | None:
        """Remove a node from the cluster; return the error message, or None on success."""

    async def fetch_why_not_ready(self, url: str) -> str:
        """Return why the node at `url` is not ready, or an empty string."""

    async def wait_for_next_poll(self) -> bool:
        """Sleep for one poll interval, and return False once the deadline has passed."""


async def reconcile_members(
    cluster: str,
    wanted: Mapping[str, NodeAddresses],
    api: MembershipApi,
    report_progress: Callable[[str], None],
    *,
    removes: bool,
) -> list[str]:
    """Change the cluster's membership step by step until every node in `wanted` is a voter.

    Returns the names of the remaining members outside `wanted`, which are removed only if `removes` is set. Raises
    `MembershipChangeError` on a conflict or timeout.
    """
    last_reported = ""
    progress = {name: catch_up.CatchUpProgress(name, report_progress) for name in wanted}
    while True:
        membership = await api.fetch_membership()
        if membership is None:
            blocker = NO_LEADER_MESSAGE
        else:
            if membership.name != cluster:
                raise MembershipChangeError(
                    f"the nodes belong to cluster {membership.name}, but the file describes cluster {cluster}"
                )
            present = membership.members
            _check_addresses(wanted, present)
            surplus = [name for name in present if name not in wanted]
            step = await _try_next_membership_change(
                wanted, present, surplus if removes else [], api, report_progress
            )
            if step is None:
                return surplus
            blocker = step
            if blocker == last_reported:
                await _poll_learners(present, progress, api)
        if blocker and blocker != last_reported:
            report_progress(blocker)
            last_reported = blocker
        if blocker and not await api.wait_for_next_poll():
            raise MembershipChangeError(f"timed out: {blocker}. Run the command again to resume")


async def _poll_learners(
    present: Mapping[str, Member],
    progress: Mapping[str, catch_up.CatchUpProgress],
    api: MembershipApi,
) -> None:
    for name, each in present.items():
        if name in progress and each.is_connected and not each.votes:
            progress[name].record_poll(await api.fetch_why_not_ready(each.addresses.http))


async def _try_next_membership_change(
    wanted: Mapping[str, NodeAddresses],
    present: Mapping[str, Member],
    surplus: Sequence[str],
    api: MembershipApi,
    report_progress: Callable[[str], None],
) -> str | None:
    """Attempt the next membership change.

    Returns None if no change is left, an empty string if one was made, and otherwise the reason for waiting.
    """
    for name, each in present.items():
        if not each.votes and name not in surplus:
            if not each.is_connected:
                return f"waiting for {name} to connect at its Raft address {each.addresses.raft}"
            return f"{name} has joined the cluster and is catching up"
    for name, addresses in wanted.items():
        if name not in present:
            if refusal := await api.add_member(name, addresses):
                return f"{name} is not added yet: {refusal}"
            report_progress(f"{name} is added")
            return ""
    for name in surplus:
        if refusal := await api.remove_member(name):
            return f"{name} is not removed yet: {refusal}"
        report_progress(f"{name} is removed")
        return ""
    return None


def _check_addresses(wanted: Mapping[str, NodeAddresses], present: Mapping[str, Member]) -> None:
    """Raise `MembershipChangeError` if the configured addresses contradict those of current members."""
    for name, addresses in wanted.items():
        member = present.get(name)
        if member is not None and member.addresses != addresses:
            raise MembershipChangeError(
                f"{name} is at {member.addresses.raft} ({member.addresses.http}), but the file lists {addresses.raft} "
                f"({addresses.http}). If the node has moved, run: holdfast replace-node {name} --config FILE"
            )
        for other, each in present.items():
            if other != name and addresses.raft == each.addresses.raft:
                raise MembershipChangeError(
                    f"the file gives {name} the address of member {other}: {addresses.raft}. If {other} is gone, run: holdfast "
                    f"members remove {other}"
                )


RETRYABLE_CODES: Final = frozenset(
    {Code.NO_LEADER, Code.OVERLOADED, Code.CONFLICT, Code.UNKNOWN_OUTCOME, None}
)
"""Error codes after which a membership change is planned again from a fresh view; None stands for no response."""


def build_add_request(node: str, addresses: NodeAddresses) -> admin_api.AdminRequest:
    """Build the request that adds a node. Adding a member again at the same addresses does nothing."""
    body = {"node": node, "raft": addresses.raft, "http": addresses.http}
    return admin_api.AdminRequest("POST", "/cluster/members/add", body, is_idempotent=True)


def build_remove_request(node: str) -> admin_api.AdminRequest:
    """Build the request that removes a node. It is not idempotent: removing a former member is refused."""
    return admin_api.AdminRequest("POST", "/cluster/members/remove", {"node": node})


class HttpMembershipApi(PollTimer):
    """The HTTP client that reads and changes the membership of a running cluster."""

    def __init__(
        self, http: aiohttp.ClientSession, urls: Sequence[str], wait_seconds: float
    ) -> None:
        super().__init__(wait_seconds)
        self._http = http
        self._urls = urls

    async def fetch_membership(self) -> Membership | None:
        """Return the cluster's members, or None if no node knows a leader."""
        view = await fetch_leader_view(self._http, self._urls)
        if view is None:
            return None
        members = {
            each.name: Member(
                NodeAddresses(each.http or "", each.raft or ""),
                each.votes,
                each.state != "unreachable",
            )
            for each in view.nodes
        }
        return Membership(view.cluster, members)

    async def add_member(self, node: str, addresses: NodeAddresses) -> str | None:
        """Add a node to the cluster; return a retryable error's message, or None on success."""
        view = await fetch_leader_view(self._http, self._urls)
        if view is not None and (
            fault := await find_wrong_address(
                self._http, view, node, addresses.http, addresses.raft
            )
        ):
            return fault
        return await self._send_change(build_add_request(node, addresses))

    async def remove_member(self, node: str) -> str | None:
        """Remove a node from the cluster; return a retryable error's message, or None on success."""
        return await self._send_change(build_remove_request(node))

    async def fetch_why_not_ready(self, url: str) -> str:
        """Return why the node at `url` is not ready, or an empty string."""
        return await catch_up.fetch_why_not_ready(url)

    async def _send_change(self, request: admin_api.AdminRequest) -> str | None:
        try:
            await admin_api.send_to_cluster(self._http, self._urls, request)
        except admin_api.AdminRequestError as refused:
            if refused.code not in RETRYABLE_CODES:
                raise
            return refused.describe_outcome()
        return None


async def fetch_leader_view(http: aiohttp.ClientSession, urls: Sequence[str]) -> ClusterView | None:
    """Fetch the cluster status as `fetch_leader_body` does, and decode the response."""
    body = await fetch_leader_body(http, urls)
    return None if body is None else decode_response(body, ClusterView)


async def fetch_leader_body(
    http: aiohttp.ClientSession, urls: Sequence[str]
) -> dict[str, Any] | None:
    """Fetch `GET /v1/cluster` from the leader, falling back to a node that knows a leader.

    Only the leader knows the followers' progress. Returns None if no leader is known. Raises `AdminRequestError` if
    access is denied, or if TLS fails and no node answers.
    """
    bodies_by_term: dict[int, dict[str, Any]] = {}
    has_answer = False
    followers: list[str] = []

    def note_failure(url: str, reason: str) -> None:
        if reason.endswith(_NOT_THE_LEADER):
            followers.append(url)

    async def read_leader_view(response: aiohttp.ClientResponse) -> dict[str, Any]:
        nonlocal has_answer
        body = await admin_api.read_json_object(response)
        has_answer = True
        view = decode_response(body, ClusterView)
        if view.leader == view.node:
            return body
        if view.leader is not None:
            bodies_by_term.setdefault(view.term, body)
        raise NotSent(f"{response.url} {_NOT_THE_LEADER}")

    denials = {Code.UNAUTHENTICATED, Code.FORBIDDEN}
    codes = frozenset(Code) - denials
    request = admin_api.AdminRequest("GET", "/cluster", is_idempotent=True, failover_codes=codes)
    try:
        return await admin_api.send_to_cluster(http, urls, request, read_leader_view, note_failure)
    except admin_api.AdminRequestError as error:
        # A TLS port refuses plain HTTP as a bad request.
        is_tls_failure = error.code in (TLS_FAILED.code, Code.BAD_REQUEST)
        if error.code in denials or (is_tls_failure and not has_answer):
            raise
    if bodies_by_term and len(set(followers)) < len(set(urls)):
        # The node that has not answered may be the leader, and the others may have replaced it meanwhile.
        return await fetch_leader_body(http, [url for url in urls if url in followers])
    return bodies_by_term[max(bodies_by_term)] if bodies_by_term else None


async def reconcile_members_over_http(
    cluster: str,
    wanted: Mapping[str, NodeAddresses],
    urls: Sequence[str],
    wait_seconds: float,
    report_progress: Callable[[str], None],
    *,
    removes: bool,
) -> list[str]:
    """Make the membership of the running cluster at `urls` match `wanted`, or raise `MembershipChangeError`."""
    async with admin_api.open_http_session(REQUEST_TIMEOUT_SECONDS) as http:
        try:
            api = HttpMembershipApi(http, urls, wait_seconds)
            return await reconcile_members(cluster, wanted, api, report_progress, removes=removes)
        except admin_api.AdminRequestError as refused:
            raise MembershipChangeError(refused.describe_outcome()) from None
