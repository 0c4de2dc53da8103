"""Diagnostic endpoints for stuck locks: most contended locks, wait chains, sessions and health findings.

Results are ranked and not paginated; a narrower search shows more. Keys are sent in request bodies because proxies log
URLs.
"""

from __future__ import annotations

from collections import OrderedDict
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

import msgspec
from aiohttp import web

from holdfast.protocol import bodies, operations, queries
from holdfast.table.top import TopKeys, TopSessions, owner_of, wait_chain
from holdfast_coordinator.access import Right
from holdfast_coordinator.http.auth.authentication import identity_of
from holdfast_coordinator.http.auth.rights import authorize, readable
from holdfast_coordinator.http.auth.visibility import keys_shown
from holdfast_coordinator.http.routes.calls import Calls, answer, decoded, post, query
from holdfast_coordinator.http.routes.cluster import read_node_report
from holdfast_coordinator.http.routes.findings import findings
from holdfast_coordinator.http.routes.overview_views import (
    SHOWN_IN_LIST,
    Findings,
    FindingView,
    SessionRows,
    Shower,
    TopLocks,
    WaitChain,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from holdfast.table import Machine
    from holdfast.table.records import Session
    from holdfast_coordinator.access import Identity

REFS_KEPT: Final = 2_048
"""Number of recently listed sessions that can be found by public reference without a full scan."""

REFS_PER_STEP: Final = 2_000
"""Session references hashed per scan step, which takes 2 to 3 ms."""


class OverviewCalls:
    """HTTP handlers for diagnosing contended locks, sessions and node health."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        self._refs: OrderedDict[str, str] = OrderedDict()

    def routes(self) -> list[web.RouteDef]:
        """Return the HTTP routes of the diagnostic endpoints."""
        return [
            post("/v1/locks/top", self.top),
            post("/v1/locks/wait-chain", self.chain_of),
            post("/v1/sessions/read", self.list_sessions),
            web.get("/v1/cluster/findings", self.findings),
        ]

    async def top(self, request: web.Request) -> web.Response:
        """Respond with the locks that have the most waiters or have been held longest."""
        consistency = queries.consistency(query(request, queries.CONSISTENCY))
        calls, identity = self._calls, identity_of(request)
        body = await decoded(request, bodies.decode_top)
        read = operations.read_top(body, calls.limits.list_limit_max)
        prefixes = readable(identity, read.prefix)
        scan = TopKeys(read.by, prefixes, read.limit)

        def page(machine: Machine, scan: TopKeys) -> TopLocks:
            shower = Shower(machine.state, identity, calls.node.session_ref)
            late = calls.late_writes.latest(lambda each: each.key.startswith(prefixes))
            return TopLocks([shower.lock(key) for key in scan.keys], late)

        return answer(request, await calls.scan(scan, consistency, page))

    async def chain_of(self, request: web.Request) -> web.Response:
        """Respond with the chain of lock holders that wait for one another, starting at the requested key."""
        consistency = queries.consistency(query(request, queries.CONSISTENCY))
        identity = identity_of(request)
        key = operations.explain(await decoded(request, bodies.decode_explain))
        authorize(identity, "POST /v1/locks/wait-chain", (key,))

        def look(machine: Machine) -> WaitChain:
            links, is_cycle = wait_chain(machine.state, key)
            shower = Shower(machine.state, identity, self._calls.node.session_ref)
            seen = [shower.link(link) for link in links if identity.may(Right.READ, link.key)]
            return WaitChain(key, seen, is_cycle)

        return await self._calls.read(request, consistency, look)

    async def list_sessions(self, request: web.Request) -> web.Response:
        """Respond with the sessions that match an owner prefix, a token or a session reference."""
        consistency = queries.consistency(query(request, queries.CONSISTENCY))
        calls, identity = self._calls, identity_of(request)
        body = await decoded(request, bodies.decode_sessions)
        read = operations.read_sessions(body, calls.limits.list_limit_max)
        readable(identity, "")
        if read.token is None and read.session_ref is None:
            scan = TopSessions(_begins_with(read.owner, identity), read.limit)
            return answer(request, await calls.scan(scan, consistency, self._page(identity)))
        shown_max = calls.limits.waiters_shown_max
        if read.session_ref is not None and read.session_ref not in self._refs:
            scan = TopSessions(self._has_ref(read.session_ref), 1, REFS_PER_STEP)
            page = await calls.scan(scan, consistency, self._page(identity, shown_max))
            return answer(request, page)

        def look(machine: Machine) -> SessionRows:
            name = self._refs.get(read.session_ref or "")
            if read.token is not None:
                hold = machine.state.holds.get(read.token)
                name = None if hold is None else hold.session
            return self._rows(machine, identity, () if name is None else (name,), shown_max)

        return await calls.read(request, consistency, look)

    def _page(
        self, identity: Identity, shown_max: int = SHOWN_IN_LIST
    ) -> Callable[[Machine, TopSessions], SessionRows]:
        return lambda machine, scan: self._rows(machine, identity, scan.found, shown_max)

    def _rows(
        self, machine: Machine, identity: Identity, names: Iterable[str], shown_max: int
    ) -> SessionRows:
        state = machine.state
        shower = Shower(state, identity, self._calls.node.session_ref)
        rows = []
        for name in names:
            session = state.sessions.get(name)
            if session is not None and _may_see(identity, session):
                rows.append(shower.describe_session(session, shown_max))
                self._refs[rows[-1].session_ref] = name
        while len(self._refs) > REFS_KEPT:
            self._refs.popitem(last=False)
        return SessionRows(rows)

    def _has_ref(self, wanted: str) -> Callable[[Session], bool]:
        session_ref = self._calls.node.session_ref
        return lambda session: session_ref(session.id) == wanted

    async def findings(self, request: web.Request) -> web.Response:
        """Respond with the health problems that this node can detect by itself."""
        query(request, queries.NONE)
        report = await read_node_report(self._calls)
        now = datetime.now(UTC)  # certificate expiry uses wall-clock time
        found = findings(msgspec.to_builtins(report), int(now.timestamp() * 1000))
        views = [
            FindingView(each.check, each.severity, list(each.nodes), each.seen, each.advice)
            for each in found
        ]
        return answer(request, Findings(report.node, views))


def _begins_with(owner: str, identity: Identity) -> Callable[[Session], bool]:
    return lambda session: (
        (owner_of(session) or "").startswith(owner) and _may_see(identity, session)
    )


def _may_see(identity: Identity, session: Session) -> bool:
    """Return whether `identity` may read all keys, or at least one that the session holds or waits for."""
    if identity.may_all(Right.READ):
        return True
    wanted = [hold.keys for hold in session.holds.values()]
    wanted += [waiter.keys for waiter in (session.waiters or {}).values()]
    return any(keys_shown(identity, keys) for keys in wanted)
