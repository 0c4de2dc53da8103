"""Diagnostic endpoints for stuck locks: most contended locks, wait chains, sessions and health findings.

Results are ranked and not paginated; a narrower search shows more. Keys are sent in request bodies because proxies log
URLs.
"""

from __future__ import annotations

import sys
from collections import OrderedDict
from itertools import islice
from typing import TYPE_CHECKING, Final

import msgspec
from aiohttp import web

from holdfast.monitoring.health.availability import EMPTY_NODES_ADVICE
from holdfast.monitoring.health.cluster_poll import ClusterPoll
from holdfast.monitoring.health.diagnosis import diagnose
from holdfast.monitoring.health.finding import Finding
from holdfast.protocol import bodies, operations, queries
from holdfast.protocol.cluster.node_report import NodeReportView
from holdfast.results.reports import parse_node_report
from holdfast.runtime.wall_clock import wall_time_ms
from holdfast.table.queries.scanning import is_key_held_or_awaited
from holdfast.table.queries.top import TopKeysSearch, TopSessionsSearch, trace_wait_chain
from holdfast_coordinator.http.auth.authentication import get_identity
from holdfast_coordinator.http.auth.rights import authorize, select_readable_keys
from holdfast_coordinator.http.auth.visibility import build_read_check
from holdfast_coordinator.http.routes.cluster import read_node_report
from holdfast_coordinator.http.routes.handler_context import (
    HandlerContext,
    build_response,
    define_post_route,
    parse_consistency,
    parse_query,
    read_body,
)
from holdfast_coordinator.http.routes.overview_views import (
    ITEMS_PER_SESSION_MAX,
    FindingView,
    HealthFindings,
    OverviewBuilder,
    SessionRows,
    TopLocks,
    WaitChain,
)
from holdfast_coordinator.http.routes.sliced_read import STEP_COST, ReadSteps

if TYPE_CHECKING:
    from collections.abc import Iterator

    from holdfast.table.entities import Session
    from holdfast.table.state import State

SESSION_REF_CACHE_SIZE: Final = 2_048
"""Number of recently listed sessions that can be found by public reference without a full scan."""

SINGLE_NODE_CHECKS: Final = frozenset(
    {
        *("majority", "data directory", "members", "lag", "disk", "certificates", "cluster.yml"),
        *("disk space", "limits", "done records", "redis keys", "history", "timeouts", "doubts"),
        *("incarnation", "store", "reconcilers"),
    }
)
"""Names of the health checks that need only one node's report, and compare no nodes."""


class OverviewHandlers:
    """HTTP handlers for diagnosing contended locks, sessions and node health."""

    def __init__(self, context: HandlerContext) -> None:
        self._context = context
        self._refs: OrderedDict[str, str] = OrderedDict()

    def routes(self) -> list[web.RouteDef]:
        """Return the HTTP routes of the diagnostic endpoints."""
        return [
            define_post_route("/v1/locks/top", self.list_top_locks),
            define_post_route("/v1/locks/wait-chain", self.get_wait_chain),
            define_post_route("/v1/sessions/read", self.list_sessions),
            web.get("/v1/cluster/findings", self.get_health_findings),
        ]

    async def list_top_locks(self, request: web.Request) -> web.Response:
        """Respond with the locks that have the most waiters or have been held longest."""
        consistency = parse_consistency(request)
        context, identity = self._context, get_identity(request)
        body = await read_body(request, bodies.decode_top)
        read = operations.parse_top_locks_request(body, context.limits.list_limit_max)
        readable = select_readable_keys(identity, read.prefix)

        def read_table(state: State) -> ReadSteps[TopLocks]:
            search = TopKeysSearch(read.by, readable.prefixes, read.limit, permits=readable.permits)
            while not search.step(state):
                yield STEP_COST
            builder, locks = OverviewBuilder(state, identity, context.node.session_ref), []
            for key in search.keys:
                if is_key_held_or_awaited(state, key):
                    lock = yield from builder.describe_lock(key)
                    locks.append(lock)
            late = context.late_writes.find_recent(lambda each: readable.includes(each.key))
            return TopLocks(locks, late)

        return build_response(request, await context.read_in_slices(read_table, consistency))

    async def get_wait_chain(self, request: web.Request) -> web.Response:
        """Respond with the chain of lock holders that wait for one another, starting at the requested key."""
        consistency = parse_consistency(request)
        identity = get_identity(request)
        key = operations.parse_explain_request(await read_body(request, bodies.decode_explain))
        authorize(identity, "POST /v1/locks/wait-chain", (key,))

        def read_table(state: State) -> ReadSteps[WaitChain]:
            links, is_cycle = yield from trace_wait_chain(state, key, build_read_check(identity))
            builder = OverviewBuilder(state, identity, self._context.node.session_ref)
            return WaitChain(key, [builder.describe_chain_link(link) for link in links], is_cycle)

        return build_response(request, await self._context.read_in_slices(read_table, consistency))

    async def list_sessions(self, request: web.Request) -> web.Response:
        """Respond with the sessions that match an owner prefix, a token or a session reference."""
        consistency = parse_consistency(request)
        context, identity = self._context, get_identity(request)
        body = await read_body(request, bodies.decode_sessions)
        read = operations.parse_sessions_request(body, context.limits.list_limit_max)
        select_readable_keys(identity, "")
        permits = build_read_check(identity)
        is_listing = read.token is None and read.session_ref is None
        shown_max = ITEMS_PER_SESSION_MAX if is_listing else context.limits.waiters_shown_max

        def matches(session: Session) -> bool:
            if not is_listing:
                return context.node.session_ref(session.id) == read.session_ref
            return not session.owner or session.owner.startswith(read.owner)

        def find_candidates(state: State) -> Iterator[str | None]:
            """Yield the ids of the sessions that may match, and None between the steps of a search."""
            if read.token is not None:
                hold = state.holds.get(read.token)
                if hold is not None and any(map(permits, hold.keys)):
                    yield hold.session
            elif name := self._refs.get(read.session_ref or ""):
                yield name
            else:
                limit = sys.maxsize if is_listing else 1
                search = TopSessionsSearch(matches, limit, permits=permits)
                count = 0
                while True:
                    is_complete, found = search.step(state), search.found
                    yield from reversed(list(islice(reversed(found), len(found) - count)))
                    if is_complete:
                        return
                    count = len(found)
                    yield None

        def read_table(state: State) -> ReadSteps[SessionRows]:
            builder, rows = OverviewBuilder(state, identity, context.node.session_ref), []
            for name in find_candidates(state):
                if name is None:
                    yield STEP_COST
                elif row := (yield from builder.describe_session(name, shown_max, read.owner)):
                    rows.append(row)
                    self._refs[row.session_ref] = name
                    if len(self._refs) > SESSION_REF_CACHE_SIZE:
                        self._refs.popitem(last=False)
                    if len(rows) >= read.limit:
                        break
            return SessionRows(rows)

        return build_response(request, await context.read_in_slices(read_table, consistency))

    async def get_health_findings(self, request: web.Request) -> web.Response:
        """Respond with the health problems that this node can detect by itself."""
        parse_query(request, queries.NO_PARAMETERS)
        report = await read_node_report(self._context, get_identity(request))
        now_ms = wall_time_ms()  # certificate expiry uses wall-clock time
        found = _diagnose_node(report, now_ms)
        views = [
            FindingView(each.check, each.severity, list(each.nodes), each.seen, each.advice)
            for each in found
        ]
        return build_response(request, HealthFindings(report.node, views))


def _diagnose_node(report: NodeReportView, now_ms: int) -> list[Finding]:
    """Return the health problems found in a node's report, most severe first.

    `now_ms` is the Unix time in milliseconds, for checking certificate expiry.
    """
    sample = ClusterPoll((parse_node_report(msgspec.to_builtins(report), 0.0, 0.0),))
    found = [
        each
        for each in diagnose(sample, sample, now_ms=now_ms)
        if each.severity != "ok" and each.check in SINGLE_NODE_CHECKS
    ]
    if sample.reports[0].leader is not None:
        return found
    # The peers look down from here, but may have a quorum without this node.
    rest = [each for each in found if each.check not in ("majority", "lag")]
    return [_build_no_leader_finding(report), *rest]


def _build_no_leader_finding(report: NodeReportView) -> Finding:
    node = report.node
    if report.term == 0:
        seen = "this node waits with an empty data directory, and has never had a leader"
        advice = f"check with holdfast doctor whether other nodes have a leader. If none has: {EMPTY_NODES_ADVICE}"
        return Finding("leader", "bad", (node,), seen, advice)
    unreachable = [peer.name for peer in report.peers if not peer.connected]
    seen = "this node knows no leader and cannot grant locks"
    if not unreachable:
        advice = "a leader election is in progress; if it does not finish, check the nodes' logs"
        return Finding("leader", "bad", (node,), seen, advice)
    advice = (
        f"open the console of {' or '.join(unreachable)}. If the cluster works there, repair the network of {node}; "
        "otherwise start any node that is stopped, and check the firewall and the Raft addresses of those that run"
    )
    seen = f"{seen}. It cannot reach {', '.join(unreachable)}"
    return Finding("leader", "bad", (node,), seen, advice)
