"""Endpoints that address locks by key: acquire, read, force-release and resolve.

Rate limits are checked before an acquire is submitted. Retries and continued waits are exempt, having been admitted
before.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec
from aiohttp import web
from msgspec.structs import replace

from holdfast.protocol import bodies, operations, queries, views
from holdfast.protocol.problems import Problem
from holdfast.table.operations import ForceReleaseWithin, ResolveDone
from holdfast.table.outcomes import (
    ForceReleased,
    Granted,
    Resolved,
)
from holdfast.table.scanning import IN_USE, Scan, closed_by
from holdfast_coordinator.access import Right
from holdfast_coordinator.http.auth.audit import operator_of
from holdfast_coordinator.http.auth.authentication import audit_of, identity_of
from holdfast_coordinator.http.auth.ownership import owned
from holdfast_coordinator.http.auth.rights import authorize, readable
from holdfast_coordinator.http.auth.visibility import lock_shown
from holdfast_coordinator.http.routes.calls import Calls, answer, body_of, decoded, post, query
from holdfast_coordinator.http.server.rate_limits import ask_rates

if TYPE_CHECKING:
    from holdfast.table import Machine
    from holdfast_coordinator.http.server.rate_limits import Rates

SHOWN_PER_PAGE_MAX: Final = 3_000
"""Number of holders and waiters at which a page of locks is cut short; building that many takes about 10 ms."""


class LockCalls:
    """HTTP handlers that acquire, inspect, force-release and resolve locks."""

    def __init__(self, calls: Calls, rates: Rates) -> None:
        self._calls = calls
        self._rates = rates

    def routes(self) -> list[web.RouteDef]:
        """Return the HTTP routes that address locks by key."""
        return [
            post("/v1/locks/acquire", self.acquire),
            post("/v1/locks/late-write", self.report_late_write),
            post("/v1/locks/force-release", self.force_release),
            post("/v1/locks/resolve", self.resolve_key),
            post("/v1/locks/read", self.read_locks),
            web.get("/v1/locks", self.list),
            web.get("/v1/locks/check", self.check_token),
            web.get("/v1/closed", self.list_closed),
            post("/v1/closed/read", self.read_closed_keys),
        ]

    # Client requests

    async def acquire(self, request: web.Request) -> web.Response:
        """Acquire a lock for the client, waiting if requested, and respond with the grant."""
        calls = self._calls
        body = await body_of(request, bodies.decode_acquire)
        operation = operations.acquire(body, calls.new_session, calls.machine_limits)
        identity = identity_of(request)
        authorize(identity, "POST /v1/locks/acquire", operation.keys)
        metrics = calls.metrics
        started = metrics.now()
        outcome = "cancelled"  # recorded if the client disconnects
        try:
            if self._rates:
                ask_rates(self._rates, await calls.node.whole(), owned(identity, operation))
            granted = await calls.submit(identity, operation, Granted)
            outcome = "granted"
        except Problem as problem:
            outcome = problem.code.value
            raise
        finally:
            metrics.observe_acquire(outcome, metrics.now() - started)
        return answer(request, views.grant_view(granted))

    async def report_late_write(self, request: web.Request) -> web.Response:
        """Record a client's report that a write was rejected for a stale fencing token."""
        report = operations.late_write(await body_of(request, bodies.decode_late_write))
        authorize(identity_of(request), "POST /v1/locks/late-write", (report.key,))
        self._calls.late_writes.note(report)
        return answer(request, views.NotedView(noted=True))

    # Operator requests

    async def force_release(self, request: web.Request) -> web.Response:
        """Release another client's lock on behalf of an operator."""
        identity, told = identity_of(request), audit_of(request)
        operation = operations.force_release(await body_of(request, bodies.decode_force_release))
        told.update(operator=operation.operator, reason=operation.reason)
        authorize(identity, "POST /v1/locks/force-release", (operation.key,))
        operation = replace(operation, operator=operator_of(identity, operation.operator))
        if not identity.may_all(Right.FORCE):
            # The hold may cover other keys too. The lock table checks the right to those atomically.
            asked = msgspec.structs.asdict(operation)
            operation = ForceReleaseWithin(**asked, prefixes=identity.rights[Right.FORCE])
        forced = await self._calls.submit(identity, operation, ForceReleased)
        told.update(tokens=list(forced.tokens), floor=forced.floor)
        return answer(request, views.ForceReleasedView(list(forced.tokens), forced.floor))

    async def resolve_key(self, request: web.Request) -> web.Response:
        """Apply an operator's decision to reopen a blocked key or to mark its work as done."""
        identity, told = identity_of(request), audit_of(request)
        operation = operations.resolve(await body_of(request, bodies.decode_resolve))
        told.update(operator=operation.operator, reason=operation.reason, tokens=[operation.token])
        if isinstance(operation, ResolveDone):
            told.update(marked_done=True)
        authorize(identity, "POST /v1/locks/resolve", (operation.key,))
        operation = replace(operation, operator=operator_of(identity, operation.operator))
        resolved = await self._calls.submit(identity, operation, Resolved)
        told.update(resolved=resolved.resolved)
        return answer(request, views.ResolvedView(resolved.resolved))

    # Reads

    async def list(self, request: web.Request) -> web.Response:
        """Respond with the lock or the page of locks selected by the query string."""
        values = query(request, queries.LOCKS)
        consistency = queries.consistency(values)
        return await self._read(request, queries.locks(values), consistency)

    async def read_locks(self, request: web.Request) -> web.Response:
        """Respond with the lock or the page of locks selected by the request body."""
        consistency = queries.consistency(query(request, queries.CONSISTENCY))
        return await self._read(request, await decoded(request, bodies.decode_read), consistency)

    async def _read(
        self, request: web.Request, wanted: bodies.ReadBody, consistency: queries.Consistency
    ) -> web.Response:
        calls = self._calls
        node, shown_max = calls.node, calls.limits.waiters_shown_max
        read = operations.read(wanted, calls.limits.list_limit_max)
        identity = identity_of(request)

        def state(machine: Machine, key: str) -> views.LockState:
            lock = machine.lock(key, shown_max)
            return lock_shown(identity, views.lock_state(lock, node.session_ref, shown_max))

        if isinstance(read, operations.ReadOne):
            key = read.key
            authorize(identity, "GET /v1/locks", (key,))
            return await calls.read(request, consistency, lambda machine: state(machine, key))

        def page(machine: Machine, scan: Scan) -> views.LockPage:
            locks: list[views.LockState] = []
            shown = 0
            for key in scan.keys:
                if shown >= SHOWN_PER_PAGE_MAX:
                    return views.LockPage(locks, locks[-1].key)
                locks.append(state(machine, key))
                shown += len(locks[-1].holders) + len(locks[-1].waiters)
            return views.LockPage(locks, scan.following)

        scan = Scan(IN_USE, readable(identity, read.prefix), read.after, read.limit)
        return answer(request, await calls.scan(scan, consistency, page))

    async def check_token(self, request: web.Request) -> web.Response:
        """Respond with whether a fencing token belongs to a current holder of the lock."""
        values = query(request, queries.CHECK)
        consistency = queries.consistency(values)
        key, token = queries.check(values)
        authorize(identity_of(request), "GET /v1/locks/check", (key,))
        return await self._calls.read(
            request, consistency, lambda machine: views.Check(machine.is_current(key, token))
        )

    async def list_closed(self, request: web.Request) -> web.Response:
        """Respond with a page of closed keys (delayed, in doubt or done) selected by the query string."""
        values = query(request, queries.CLOSED)
        consistency = queries.consistency(values)
        return await self._read_closed(request, queries.closed(values), consistency)

    async def read_closed_keys(self, request: web.Request) -> web.Response:
        """Respond with a page of closed keys (delayed, in doubt or done) selected by the request body."""
        consistency = queries.consistency(query(request, queries.CONSISTENCY))
        wanted = await decoded(request, bodies.decode_closed)
        return await self._read_closed(request, wanted, consistency)

    async def _read_closed(
        self, request: web.Request, wanted: bodies.ClosedReadBody, consistency: queries.Consistency
    ) -> web.Response:
        calls = self._calls
        read = operations.read_closed(wanted, calls.limits.list_limit_max)
        prefixes = readable(identity_of(request), read.prefix)

        def page(machine: Machine, scan: Scan) -> views.ClosedPage:
            closed = [views.closure_view(machine.closure(key)) for key in scan.keys]
            return views.ClosedPage(closed, scan.following)

        scan = Scan(closed_by(read.by), prefixes, read.after, read.limit)
        return answer(request, await calls.scan(scan, consistency, page))
