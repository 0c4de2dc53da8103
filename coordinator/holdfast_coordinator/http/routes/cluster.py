"""Endpoints for cluster status and administration, health probes, metrics and the OpenAPI document."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec
from aiohttp import hdrs, web

from holdfast.once.heartbeat import PLACEHOLDER
from holdfast.protocol import bodies, operations, queries, views
from holdfast.protocol.cluster.node_report import (
    Heartbeat,
    LockCountsView,
    NodeReportView,
    ReconcilerSummary,
)
from holdfast.protocol.problems import Problem, bad_request
from holdfast.wire import Code
from holdfast_coordinator.access import Identity, Right
from holdfast_coordinator.http.auth.authentication import get_audit_fields, get_identity
from holdfast_coordinator.http.auth.rights import require_rights_on_all_keys
from holdfast_coordinator.http.routes.handler_context import (
    HandlerContext,
    build_response,
    define_post_route,
    parse_query,
    read_body,
    read_body_rejecting_query,
)
from holdfast_coordinator.http.routes.limits import LimitHandlers
from holdfast_coordinator.http.routes.report_views import build_cluster_view, build_node_report_view
from holdfast_coordinator.http.server.problem_responses import translate_admin_refusal
from holdfast_coordinator.http.server.tenant_monitor import TableSummary
from holdfast_coordinator.node.diagnostics.readiness import why_not_ready

if TYPE_CHECKING:
    from holdfast.table.machine import Machine

STATE_HASH_ITEMS_MAX: Final = 20_000
"""Maximum number of lock table records for which a state hash is computed.

Hashing blocks the node for about 5 microseconds per record: 0.1 s at this limit, or one heartbeat interval.
"""


class ClusterHandlers:
    """HTTP handlers for cluster status, administration and monitoring."""

    def __init__(self, context: HandlerContext, openapi: bytes) -> None:
        self._context = context
        self._openapi = openapi

    def routes(self) -> list[web.RouteDef]:
        """Return the HTTP routes for cluster status, administration and monitoring."""
        return [
            web.get("/v1/cluster", self.get_cluster_status),
            web.get("/v1/cluster/node", self.get_node_report),
            define_post_route("/v1/cluster/step-down", self.step_down),
            define_post_route("/v1/cluster/replace-node", self.replace_node),
            define_post_route("/v1/cluster/reload", self.reload_peer_addresses),
            *LimitHandlers(self._context).routes(),
            web.get("/v1/openapi.yaml", self.get_openapi_document),
            web.get("/healthz", self.check_liveness),
            web.get("/readyz", self.check_readiness),
            web.get("/metrics", self.get_metrics),
        ]

    async def get_cluster_status(self, request: web.Request) -> web.Response:
        """Respond with the cluster's status and, if an administrator requests it, a hash of the lock table."""
        values = parse_query(request, queries.CLUSTER_PARAMETERS)
        wants_hash = queries.wants_state_hash(values)
        if wants_hash:  # hashing blocks the node
            require_rights_on_all_keys(get_identity(request), [Right.ADMIN], "the state's hash")
        machine = await self._context.node.table_for_diagnostics()
        if wants_hash and self._context.node.is_damaged:
            raise Problem(Code.NO_LEADER, self._context.node.store_refusal.detail)
        state_hash = _compute_state_hash(machine) if wants_hash else None
        # Do not await here: the hash must match the reported applied index.
        return build_response(request, build_cluster_view(self._context.node.status(), state_hash))

    async def get_node_report(self, request: web.Request) -> web.Response:
        """Respond with this node's diagnostic report."""
        parse_query(request, queries.NO_PARAMETERS)
        return build_response(request, await read_node_report(self._context, get_identity(request)))

    async def step_down(self, request: web.Request) -> web.Response:
        """Transfer leadership to another node and respond with the new leader's name."""
        parse_query(request, queries.NO_PARAMETERS)
        if request.body_exists:
            body = await read_body(request, bodies.decode_step_down)
            get_audit_fields(request).update(operations.parse_step_down_request(body))
        with translate_admin_refusal():
            leader = await self._context.node.admin.step_down()
        get_audit_fields(request).update(leader=leader)
        return build_response(request, views.SteppedDown(leader))

    async def replace_node(self, request: web.Request) -> web.Response:
        """Allow a cluster member to rejoin with a new data directory."""
        body = await read_body_rejecting_query(request, bodies.decode_replace)
        names = [member.name for member in self._context.node.status().nodes]
        if body.node not in names:
            raise bad_request(
                "node", f"is not a node of this cluster; its nodes: {', '.join(names)}"
            )
        get_audit_fields(request).update(node=body.node)
        with translate_admin_refusal():
            await self._context.node.admin.replace_node(body.node)
        return build_response(request, views.NodeReplaced(body.node))

    async def reload_peer_addresses(self, request: web.Request) -> web.Response:
        """Reload cluster.yml on this node. Respond with the address list's version and the settings that were not applied."""
        parse_query(request, queries.NO_PARAMETERS)
        with translate_admin_refusal():
            result = await self._context.reload_config()
        return build_response(request, result)

    async def get_openapi_document(self, request: web.Request) -> web.Response:
        """Respond with the OpenAPI specification."""
        return web.Response(body=self._openapi, content_type="application/yaml")

    async def check_liveness(self, request: web.Request) -> web.Response:
        """Respond to the liveness probe, which succeeds whenever the process is serving."""
        return build_response(request, views.LivenessView(alive=True))

    async def check_readiness(self, request: web.Request) -> web.Response:
        """Respond to the readiness probe, which fails if the node has no leader or lags behind the log."""
        if self._context.node.is_ready:
            return build_response(request, views.ReadinessView(ready=True))
        status = self._context.node.status()
        if status.storage.is_without_cluster or status.node in status.storage.refused_directories:
            raise Problem(Code.NO_LEADER, f"not ready: {why_not_ready(self._context.node)}")
        if status.storage.transfer is not None and status.leader is not None:
            code = Code.NO_LEADER if self._context.node.is_damaged else Code.OVERLOADED
            raise Problem(code, f"not ready: {status.storage.transfer}")
        if self._context.node.is_damaged:
            raise Problem(Code.NO_LEADER, f"not ready: {self._context.node.store_refusal.detail}")
        if status.leader is None:
            raise Problem(Code.NO_LEADER, "not ready: this node knows no leader; try another node")
        if status.is_paused or not self._context.node.is_at_served_level:
            raise Problem(Code.OVERLOADED, f"not ready: {why_not_ready(self._context.node)}")
        raise Problem(
            Code.OVERLOADED,
            "not ready: this node is still applying committed log entries; retry later",
        )

    async def get_metrics(self, request: web.Request) -> web.Response:
        """Respond with the node's Prometheus metrics. Of the lock table, a tenant gets only its own counts."""
        prefixes = get_identity(request).find_tenant_prefixes()
        own = None if prefixes is None else await self._context.tenants.read_summary(prefixes)
        self._context.metrics.doubts = await self._context.doubts.read_summary()
        self._context.metrics.reconcilers = await self._context.reconcilers.read_summary()
        await self._context.node.table_for_diagnostics()  # the collectors read the lock table
        accept = request.headers.get(hdrs.ACCEPT, "")
        body, content_type = self._context.metrics.render(accept, own)
        return web.Response(body=body, headers={"Content-Type": content_type})


async def read_node_report(context: HandlerContext, identity: Identity) -> NodeReportView:
    """Return this node's diagnostic report, read while no log entry is partly applied."""
    prefixes = identity.find_tenant_prefixes()
    if prefixes is None:
        summary = await _summarize_whole_table(context)
    else:
        summary = await context.tenants.read_summary(prefixes)
    summary = summary._replace(
        reconcilers=_hide_unreadable_templates(summary.reconcilers, identity)
    )
    machine = await context.node.table_for_diagnostics()
    return build_node_report_view(context, machine, summary, identity)


async def _summarize_whole_table(context: HandlerContext) -> TableSummary:
    doubts = await context.doubts.read_summary()
    reconcilers = await context.reconcilers.read_summary()
    counts = (await context.node.table_for_diagnostics()).counts()
    locks = LockCountsView(*(getattr(counts, name) for name in LockCountsView.__struct_fields__))
    locks = msgspec.structs.replace(locks, in_doubt=doubts.in_doubt)
    return TableSummary(locks, doubts, reconcilers)


def _hide_unreadable_templates(summary: ReconcilerSummary, identity: Identity) -> ReconcilerSummary:
    heartbeats = [
        each
        if identity.permitted_prefixes(Right.READ, (each.template or "").partition(PLACEHOLDER)[0])
        else Heartbeat(None, each.age_ms, each.backlog)
        for each in summary.heartbeats
    ]
    return ReconcilerSummary(heartbeats, summary.uncovered_keys)


def _compute_state_hash(machine: Machine) -> bytes:
    counts = machine.counts()
    remembered = counts.sessions + counts.holds + counts.waiters
    if remembered + counts.previous + counts.ended_sessions > STATE_HASH_ITEMS_MAX:
        detail = f"hashing more than {STATE_HASH_ITEMS_MAX} lock table records would block the node; compare snapshots instead"
        raise Problem(Code.LIMIT_REACHED, detail)
    return machine.state_hash()
