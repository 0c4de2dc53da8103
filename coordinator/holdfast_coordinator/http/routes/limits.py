"""Endpoints that show and change the replicated limits and quotas.

A change is a compare-and-set on the revision of the limits. So it overwrites only values that the operator has seen, and
a retry never acts twice.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from aiohttp import web

from holdfast.protocol import queries
from holdfast.protocol.cluster.administration import (
    ChangeLimitsBody,
    LimitChangeView,
    LimitListView,
    LimitPreviewView,
    LimitsChangedView,
    LimitView,
)
from holdfast.protocol.problems import Problem, bad_request
from holdfast.table.limits.definitions import LIMIT_NAMES
from holdfast.table.limits.limit_rules import build_set_limits
from holdfast.table.outcomes import Applied
from holdfast.wire import Code
from holdfast_coordinator.http.auth.authentication import get_audit_fields, get_identity
from holdfast_coordinator.http.routes.handler_context import (
    HandlerContext,
    build_response,
    define_post_route,
    parse_query,
    read_body_rejecting_query,
)
from holdfast_coordinator.http.routes.limit_changes import (
    build_changed_limits,
    decode_change_limits,
    describe_quotas,
)
from holdfast_coordinator.node.diagnostics import usage

if TYPE_CHECKING:
    from holdfast.table.limits.definitions import Limits
    from holdfast.table.machine import Machine


class LimitHandlers:
    """HTTP handlers for the replicated limits and quotas."""

    def __init__(self, context: HandlerContext) -> None:
        self._context = context

    def routes(self) -> list[web.RouteDef]:
        """Return the HTTP routes for the replicated limits."""
        return [
            web.get("/v1/cluster/limits", self.list_limits),
            define_post_route("/v1/cluster/limits/preview", self.preview_change),
            define_post_route("/v1/cluster/limits", self.change_limits),
        ]

    async def list_limits(self, request: web.Request) -> web.Response:
        """Respond with the replicated limits and quotas, and their usage."""
        parse_query(request, queries.NO_PARAMETERS)
        machine = await self._context.wait_for_linearizable_read()
        used, labels = usage.measure_table_usage(machine), self._label_quotas(machine.limits)
        caches = machine.cache_usage()
        limits = [
            LimitView(
                name,
                usage.hide_tenant(name, labels),
                name in caches,
                value,
                used.get(name),
            )
            for name, value in usage.list_limit_values(machine.limits).items()
        ]
        cluster = self._context.node.status().cluster
        view = LimitListView(cluster, machine.limits_revision, changeable=True, limits=limits)
        return build_response(request, view)

    async def preview_change(self, request: web.Request) -> web.Response:
        """Validate a change of limits and respond with its effect, without making it."""
        body = await read_body_rejecting_query(request, decode_change_limits)
        machine = await self._context.wait_for_linearizable_read()
        limits, changes = self._plan_change(machine, body)
        _check_change_is_possible(machine, body, changes)
        values = {
            each.limit: getattr(limits, each.limit) for each in changes if each.limit in LIMIT_NAMES
        }
        # Labels come from each node's own cluster.yml, so the request spells the quotas out.
        quotas = describe_quotas(limits.quotas) if len(values) < len(changes) else None
        exact = ChangeLimitsBody(machine.limits_revision, values, quotas)
        cluster = self._context.node.status().cluster
        return build_response(request, LimitPreviewView(cluster, changes, exact))

    async def change_limits(self, request: web.Request) -> web.Response:
        """Change the limits through the log, if they still have the revision that the request names."""
        body = await read_body_rejecting_query(request, decode_change_limits)
        if body.revision is None:
            raise bad_request("revision", "is required; GET /v1/cluster/limits returns it")
        machine = await self._context.wait_for_linearizable_read()
        limits, changes = self._plan_change(machine, body)
        get_audit_fields(request).update(
            revision=body.revision,
            changes=[{"limit": each.label, "old": each.old, "new": each.new} for each in changes],
        )
        _check_change_is_possible(machine, body, changes)
        if changes:
            operation = build_set_limits(limits, body.revision)
            await self._context.submit(get_identity(request), operation, Applied)
            machine = await self._context.node.readable_table()
        return build_response(request, LimitsChangedView(machine.limits_revision, changes))

    def _plan_change(
        self, machine: Machine, body: ChangeLimitsBody
    ) -> tuple[Limits, list[LimitChangeView]]:
        """Return the requested limits and their differences from those in force."""
        current = machine.limits
        labels = self._label_quotas(current)
        limits = build_changed_limits(current, body, labels)
        labels |= self._label_quotas(limits)
        old, new = usage.list_limit_values(current), usage.list_limit_values(limits)
        used, caches = usage.measure_table_usage(machine), machine.cache_usage()
        changes = [
            LimitChangeView(
                name,
                usage.hide_tenant(name, labels),
                name in caches,
                old.get(name),
                new.get(name),
                used.get(name),
            )
            for name in usage.list_differing_limits(current, limits)
        ]
        return limits, changes

    def _label_quotas(self, limits: Limits) -> dict[str, str]:
        return usage.label_quotas(limits.quotas, self._context.metrics.quota_labels)


def _check_change_is_possible(
    machine: Machine, body: ChangeLimitsBody, changes: list[LimitChangeView]
) -> None:
    """Raise `Problem` if the revision is outdated.

    An outdated revision passes if nothing is left to change, because the request may be a retry.
    """
    if changes and body.revision not in (None, machine.limits_revision):
        raise Problem(
            Code.CONFLICT,
            f"the limits are at revision {machine.limits_revision}, not {body.revision}: another change came first; "
            "review them and retry",
        )
