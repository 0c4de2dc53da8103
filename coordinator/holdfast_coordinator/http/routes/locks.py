"""Endpoints that address locks by key: acquire, read, force-release and resolve.

Rate limits are checked before an acquire is submitted. Retries and continued waits are exempt, having been admitted
before.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
from aiohttp import web
from msgspec.structs import replace

from holdfast.payments.description import add_payment, name_decision
from holdfast.protocol import bodies, grants, operations, queries, views
from holdfast.protocol.history.history_details import ClosedKeysSearch, HoldEndCache
from holdfast.protocol.problems import Problem
from holdfast.table.operations import (
    ForceRelease,
    ForceReleaseWithin,
    ResolveDone,
    ResolveIfUnchanged,
)
from holdfast.table.outcomes import ForceReleased, Granted, Resolved
from holdfast.table.queries.scanning import IN_USE, KeyFilter, KeyPageScan, closed_key_filter
from holdfast.table.queries.views import list_holders_after
from holdfast.table.table import visible_holds_on
from holdfast.wire import Code
from holdfast_coordinator.access import Right
from holdfast_coordinator.http.auth.audit import qualify_operator_name
from holdfast_coordinator.http.auth.authentication import get_audit_fields, get_identity
from holdfast_coordinator.http.auth.ownership import scope_session_id
from holdfast_coordinator.http.auth.rights import (
    ReadableKeys,
    authorize,
    build_forbidden_error,
    list_force_prefixes,
    quote_key,
    select_readable_keys,
)
from holdfast_coordinator.http.auth.visibility import redact_holder, redact_lock_state
from holdfast_coordinator.http.routes.handler_context import (
    HandlerContext,
    build_response,
    define_post_route,
    fit_page,
    parse_query,
    read_body_rejecting_query,
    read_query_or_body,
)
from holdfast_coordinator.http.routes.history import run_history_search
from holdfast_coordinator.http.server.rate_limits import enforce_rate_limits

if TYPE_CHECKING:
    from holdfast.table.machine import Machine
    from holdfast.table.outcomes import LockView
    from holdfast_coordinator.access import Identity
    from holdfast_coordinator.http.server.rate_limits import RateLimiter

HOLDERS_AND_WAITERS_PER_PAGE_MAX: Final = 3_000
"""Number of holders and waiters at which a page of locks is cut short; building that many takes about 10 ms."""

DESCRIPTIONS_PER_SLICE: Final = 200
"""Number of listed locks or payments that are described in one time slice; that many unfinished payments take about 10 ms."""


class LockHandlers:
    """HTTP handlers that acquire, inspect, force-release and resolve locks."""

    def __init__(self, context: HandlerContext, rates: RateLimiter) -> None:
        self._context = context
        self._rates = rates
        self._hold_ends = HoldEndCache()

    def routes(self) -> list[web.RouteDef]:
        """Return the HTTP routes that address locks by key."""
        return [
            define_post_route("/v1/locks/acquire", self.acquire),
            define_post_route("/v1/locks/late-write", self.report_late_write),
            define_post_route("/v1/locks/force-release", self.force_release),
            define_post_route("/v1/locks/resolve", self.reopen_key_or_mark_done),
            define_post_route("/v1/locks/read", self.list_locks),
            web.get("/v1/locks", self.list_locks),
            web.get("/v1/locks/check", self.check_token_holds_lock),
            web.get("/v1/closed", self.list_closed_keys),
            define_post_route("/v1/closed/read", self.list_closed_keys),
        ]

    # Client requests

    async def acquire(self, request: web.Request) -> web.Response:
        """Acquire a lock for the client, waiting if requested, and respond with the grant."""
        context = self._context
        body = await read_body_rejecting_query(request, bodies.decode_acquire)
        operation = context.build_operation(operations.parse_acquire_request, body)
        identity = get_identity(request)
        authorize(identity, "POST /v1/locks/acquire", operation.keys)
        metrics = context.metrics
        started = metrics.now()
        outcome = "cancelled"  # recorded if the client disconnects
        try:
            if self._rates:
                enforce_rate_limits(
                    self._rates,
                    await context.node.readable_table(),
                    scope_session_id(identity, operation),
                )
            granted = await context.submit(identity, operation, Granted)
            outcome = "granted"
            if request.transport is None or request.transport.is_closing():
                # aiohttp cancels the handler one loop iteration after the disconnect, which is too late now.
                context.release_unsent_grant(identity, operation, granted)
        except Problem as problem:
            outcome = problem.code.value
            raise
        finally:
            metrics.observe_acquire(outcome, metrics.now() - started)
        view = grants.grant_view(granted, is_attempt=operations.is_attempt(operation))
        return build_response(request, view)

    async def report_late_write(self, request: web.Request) -> web.Response:
        """Record a client's report that a write was rejected for a stale fencing token."""
        report = operations.validate_stale_write_report(
            await read_body_rejecting_query(request, bodies.decode_late_write)
        )
        authorize(get_identity(request), "POST /v1/locks/late-write", (report.key,))
        self._context.late_writes.record_report(report)
        return build_response(request, views.LateWriteRecordedView(noted=True))

    # Operator requests

    async def force_release(self, request: web.Request) -> web.Response:
        """Release another client's lock on behalf of an operator."""
        identity, audit_fields = get_identity(request), get_audit_fields(request)
        operation = operations.parse_force_release_request(
            await read_body_rejecting_query(request, bodies.decode_force_release)
        )
        audit_fields.update(operator=operation.operator, reason=operation.reason)
        authorize(identity, "POST /v1/locks/force-release", (operation.key,))
        operation = replace(operation, operator=qualify_operator_name(identity, operation.operator))
        if identity.can_access_all_keys(Right.FORCE):
            forced = await self._context.submit(identity, operation, ForceReleased)
        else:
            forced = await self._force_release_within_rights(identity, operation)
        audit_fields.update(tokens=list(forced.tokens), floor=forced.floor)
        if forced.is_repeat:
            audit_fields.update(is_repeat=True)
        return build_response(request, views.build_force_released_view(forced))

    async def _force_release_within_rights(
        self, identity: Identity, operation: ForceRelease
    ) -> ForceReleased:
        """Force-release a key. The lock table atomically checks that `identity` may force every key of the affected locks."""
        state = (await self._context.node.readable_table()).state
        held = (key for hold in visible_holds_on(state, operation.key) for key in hold.keys)
        prefixes = list_force_prefixes(identity, (operation.key, *held))
        fields = msgspec.structs.asdict(operation)
        fields["prefixes"] = prefixes
        confined = ForceReleaseWithin(**fields)
        try:
            return await self._context.submit(identity, confined, ForceReleased)
        except Problem as problem:
            if problem.code != Code.FORBIDDEN:
                raise
            # That key is not named, because it may be another tenant's.
            keys = f"another key that is held together with {quote_key(operation.key)}"
            raise build_forbidden_error(identity, Right.FORCE, keys) from None

    async def reopen_key_or_mark_done(self, request: web.Request) -> web.Response:
        """Apply an operator's decision to reopen a blocked key or to mark its work as done."""
        identity, audit_fields = get_identity(request), get_audit_fields(request)
        parsed = operations.parse_resolve_request(
            await read_body_rejecting_query(request, bodies.decode_resolve)
        )
        operation = parsed.request if isinstance(parsed, ResolveIfUnchanged) else parsed
        audit_fields.update(
            operator=operation.operator, reason=operation.reason, tokens=[operation.token]
        )
        if isinstance(operation, ResolveDone):
            audit_fields.update(marked_done=True, decision=name_decision(operation.result))
        authorize(identity, "POST /v1/locks/resolve", (operation.key,))
        operation = replace(operation, operator=qualify_operator_name(identity, operation.operator))
        parsed = (
            replace(parsed, request=operation)
            if isinstance(parsed, ResolveIfUnchanged)
            else operation
        )
        resolved = await self._context.submit(identity, parsed, Resolved)
        audit_fields.update(resolved=resolved.resolved)
        return build_response(request, views.ResolvedView(resolved.resolved))

    # Reads

    async def list_locks(self, request: web.Request) -> web.Response:
        """Return the state of one lock, or a page of the locks in use."""
        body, consistency = await read_query_or_body(
            request, queries.LOCKS_PARAMETERS, queries.parse_locks_query, bodies.decode_read
        )
        context = self._context
        node, shown_max = context.node, context.limits.waiters_shown_max
        read = operations.parse_read_locks_request(body, context.limits.list_limit_max)
        identity = get_identity(request)

        def describe(lock: LockView) -> views.LockState:
            view = views.build_lock_state_view(lock, node.session_ref, shown_max)
            closed = view.closed and add_payment(view.closed)
            return redact_lock_state(identity, replace(view, closed=closed))

        if isinstance(read, operations.SingleLockQuery):
            key, after = read.key, read.holders_after
            authorize(identity, "GET /v1/locks", (key,))

            def describe_one(machine: Machine) -> views.LockState:
                lock = describe(machine.lock(key, shown_max))
                if after is None:
                    return lock
                holders = list_holders_after(machine.state, key, after, shown_max)
                visible = [redact_holder(identity, each) for each in holders]
                return views.add_holder_details(lock, visible, node.session_ref)

            return await context.respond_with_table_read(request, consistency, describe_one)

        locks: list[LockView] = []

        def page(machine: Machine, scan: KeyPageScan) -> views.LockPage:
            """Read all `locks` at one moment, and return the page that later time slices fill."""
            shown = 0
            for key in scan.keys:
                if shown >= HOLDERS_AND_WAITERS_PER_PAGE_MAX:
                    return views.LockPage([], locks[-1].key)
                locks.append(machine.lock(key, shown_max))
                shown += len(locks[-1].holders) + len(locks[-1].waiters)
            return views.LockPage([], scan.following)

        def describe_more(_: Machine) -> None:
            found.locks.extend(map(describe, locks[:DESCRIPTIONS_PER_SLICE]))
            del locks[:DESCRIPTIONS_PER_SLICE]

        readable = select_readable_keys(identity, read.prefix)
        scan = _scan_readable_keys(IN_USE, readable, read.after, read.limit)
        found = await context.scan_in_slices(scan, consistency, page)
        while locks:
            await context.run_in_time_slice(describe_more)
        return build_response(request, found)

    async def check_token_holds_lock(self, request: web.Request) -> web.Response:
        """Respond with whether a fencing token belongs to a current holder of the lock."""
        values = parse_query(request, queries.CHECK_PARAMETERS)
        consistency = queries.parse_consistency(values)
        key, token = queries.parse_token_check_query(values)
        authorize(get_identity(request), "GET /v1/locks/check", (key,))
        return await self._context.respond_with_table_read(
            request,
            consistency,
            lambda machine: views.TokenCheckView(machine.is_key_held_by_token(key, token)),
        )

    async def list_closed_keys(self, request: web.Request) -> web.Response:
        """Return a page of the keys that are done, in doubt, pending or delayed."""
        body, consistency = await read_query_or_body(
            request,
            queries.CLOSED_PARAMETERS,
            queries.parse_closed_keys_query,
            bodies.decode_closed,
        )
        context = self._context
        read = operations.parse_closed_keys_request(body, context.limits.list_limit_max)
        readable = select_readable_keys(get_identity(request), read.prefix)

        def page(machine: Machine, scan: KeyPageScan) -> views.ClosedPage:
            if body.due is not None and machine.state.seal is not None:
                raise context.convert_to_problem(get_identity(request), machine.state.seal)
            closed = fit_page(views.build_closed_key_view(machine.closure(k)) for k in scan.keys)
            is_cut = len(closed) < len(scan.keys)
            return views.ClosedPage(closed, closed[-1].key if is_cut else scan.following)

        scan = _scan_readable_keys(closed_key_filter(read.by), readable, read.after, read.limit)
        found = await context.scan_in_slices(scan, consistency, page)
        for start in () if body.due else range(0, len(found.closed), DESCRIPTIONS_PER_SLICE):
            part = slice(start, start + DESCRIPTIONS_PER_SLICE)
            await context.run_in_time_slice(partial(_add_payments, found.closed, part))
        if all(each.ended_wall_ms is not msgspec.UNSET for each in found.closed):
            return build_response(request, found)  # the history has nothing to add
        search = ClosedKeysSearch(found.closed, self._hold_ends)
        await run_history_search(context, search)
        return build_response(request, search.complete_page(found))


def _add_payments(closed: list[views.ClosedKeyView], part: slice, _: Machine) -> None:
    closed[part] = map(add_payment, closed[part])


def _scan_readable_keys(
    kind: KeyFilter, readable: ReadableKeys, after: str | None, limit: int
) -> KeyPageScan:
    """Start a scan for one page of keys. The page and its cursor contain only keys that the caller may read."""
    if readable.identity.can_access_all_keys(Right.READ):
        return KeyPageScan(kind, readable.prefixes, after, limit)
    permitted = kind._replace(has=lambda state, key: readable.permits(key) and kind.has(state, key))
    return KeyPageScan(permitted, readable.prefixes, after, limit)
