"""A workload that checks the diagnostic views of random nodes (key listings, top, explain, status) and sends invalid requests.

It never changes the lock table. As on a busy node, one page of a listing may be computed in several steps while the table changes
in between. The page must then show the table as it is at the last step.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any, Final

from holdfast import wire
from holdfast.table.operations import Acquire, Terms
from holdfast.table.outcomes import Refused
from holdfast.table.queries.scanning import IN_USE, KeyPageScan
from holdfast.wire import Code
from holdfast_jepsen.checker import views
from holdfast_jepsen.sim.checker.liveness import PROGRESS_TIMEOUT, STABLE_PERIOD
from holdfast_jepsen.units import MILLISECOND

if TYPE_CHECKING:
    from holdfast_coordinator.node.node import Node
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.cluster import Cluster
    from holdfast_jepsen.sim.node.server import Server

PAUSE_MS: Final = (400, 3_000)
PAGE_PAUSE_MS: Final = (1, 100)
THREE_BYTE_CHARACTER: Final = "\N{SNOWMAN}"
"""A character that takes three bytes in UTF-8."""
INVALID_ACQUIRE_FIELDS: Final[tuple[dict[str, Any], ...]] = (
    {"owner": THREE_BYTE_CHARACTER * (wire.OWNER_BYTES_MAX // 3 + 1)},
    {"context": THREE_BYTE_CHARACTER * (wire.CONTEXT_BYTES_MAX // 3 + 1)},
    {"owner": "two\nlines"},
    {"keys": ()},
    {"keys": ("k0", "k0")},
    {"keys": ("",)},
    {"ttl_ms": 0},
    {"wait_ms": -1},
    {"request_id": -1},
    {"terms": Terms(limit=1)},
    {"terms": Terms(mode="shared", limit=0)},
    {"terms": Terms(mode="shared", on_unclean="refuse")},
    {"terms": Terms(on_unclean="delay")},
    {"terms": Terms(delay_ms=1)},
)
"""Fields of an acquire that docs/guide/http.md forbids."""
EXPECTED_REFUSALS: Final = (Code.BAD_REQUEST, Code.OVERLOADED, Code.NO_LEADER)


class InspectionWorkload:
    """Periodically checks a random node's diagnostic views, compares all status reports, and sends an invalid acquire."""

    def __init__(self, cluster: Cluster, rng: Rng) -> None:
        self._cluster = cluster
        self._rng = rng
        self._report = cluster.invariants.report_violation
        self._committed: deque[tuple[int, int]] = deque()
        """Samples of (time, highest commit index), taken since all nodes have been healthy."""

    def start(self) -> None:
        """Schedule the next inspection after a random pause. Each inspection schedules another."""
        self._after(PAUSE_MS, self._inspect)

    def _after(self, pause_ms: tuple[int, int], action: Any, *args: Any) -> None:
        pause = self._rng.between(*pause_ms) * MILLISECOND * self._cluster.world.pace
        self._cluster.world.after(pause, action, *args)

    def _inspect(self) -> None:
        self.start()
        self._compare_reports()
        for each in self._cluster.servers:
            if each.node is not None and each.node.is_damaged and each.node.follows_log:
                self._report(f"{each.name} serves watches while damaged")
        server, rng = self._rng.choice(self._cluster.servers), self._rng
        node = server.node
        if server.actor is None or node is None or not node.is_table_readable:
            return
        state = node.machine.state
        for wrong in (
            *views.check_top_queries(state, rng.choice((1, 3, 100)), rng.choice((1, 2, 1_000))),
            *views.check_explanation(state, rng.choice(self._cluster.mix.keys)),
        ):
            self._report(f"{server.name}: {wrong}")
        self._begin_page(node, None)
        self._send_invalid_acquire(server)

    # Key listings.

    def _begin_page(self, node: Node, after: str | None) -> None:
        scan = KeyPageScan(IN_USE, ("",), after, self._rng.choice((1, 2, 100)))
        if scan.step(node.machine.state):
            self._end_page(node, scan, after)
        else:
            self._after(PAGE_PAUSE_MS, self._continue_page, node, scan, after)

    def _continue_page(self, node: Node, scan: KeyPageScan, after: str | None) -> None:
        if (
            not any(each.node is node for each in self._cluster.servers)
            or not node.is_table_readable
        ):
            return  # the node has died, or its lock table is not readable
        while not scan.step(node.machine.state):
            pass
        self._end_page(node, scan, after)

    def _end_page(self, node: Node, scan: KeyPageScan, after: str | None) -> None:
        wrong = views.check_page(node.machine.state, scan, after)
        if wrong is not None:
            self._report(f"{node.name}: {wrong}")
        elif scan.following is not None:
            self._begin_page(node, scan.following)

    # Status reports.

    def _compare_reports(self) -> None:
        """Check that, once all nodes have been healthy for a while, none lags behind and each reports the correct roles.

        The nodes learn of a membership change before the operator does, so during one only the voters are checked, for lag.
        """
        servers, watch = self._cluster.servers, self._cluster.invariants
        now = self._cluster.world.now
        healthy = self._cluster.liveness.find_healthy_majority(STABLE_PERIOD)
        if len(healthy) < len(servers):
            self._committed.clear()
            return
        self._committed.append((now, watch.highest_committed))
        before = now - PROGRESS_TIMEOUT * self._cluster.world.pace
        while len(self._committed) > 1 and self._committed[1][0] <= before:
            self._committed.popleft()
        since, committed = self._committed[0]
        is_transferring = self._cluster.is_changing or any(
            each.transfer_requested_at > now - STABLE_PERIOD * self._cluster.world.pace
            or each.sync_slowdown > 1
            for each in servers
        )
        for each in servers:
            if since > before or each.node is None or each.engine is None:
                break
            if self._cluster.is_changing and each.name not in watch.configurations.voters:
                continue
            if each.engine.applied_index < committed:
                self._report(
                    f"{each.name} has applied entry {each.engine.applied_index}, and {committed} was committed long ago"
                )
            if not (each.node.is_ready or is_transferring):  # nobody leads during a transfer
                self._report(f"{each.name} is not ready, although all nodes are healthy")
        if self._cluster.is_changing:
            return
        statuses = [each.node.status() for each in servers if each.node is not None]
        if len({(each.leader, each.term) for each in statuses}) > 1 or statuses[0].leader is None:
            return  # a leadership transfer is in progress
        for status in statuses:
            states = {each.name: each.state for each in status.nodes}
            expected = {
                each.name: "leader" if each.name == status.leader else "follower"
                for each in servers
            }
            if states != expected:
                self._report(f"{status.node} says that nodes are {states}, and all are well")
            if status.leader_changes == 0:
                self._report(f"{status.node} knows a leader, and has counted none")
            if status.rejected.get("application"):
                self._report(f"{status.node} could not read what a node forwarded")

    # Bad requests.

    def _send_invalid_acquire(self, server: Server) -> None:
        fields: dict[str, Any] = {
            "keys": (self._rng.choice(self._cluster.mix.keys),),
            "session": f"bad-{self._rng.bits():016x}",
            "ttl_ms": 1_000,
            **self._rng.choice(INVALID_ACQUIRE_FIELDS),
        }

        async def ask() -> None:
            assert server.node is not None
            outcome = await server.node.submit(Acquire(**fields))
            is_refused = isinstance(outcome, Refused) and outcome.code in EXPECTED_REFUSALS
            if not is_refused and type(outcome).__name__ != "Unknown":
                self._report(f"{fields} was answered with {outcome}")

        def begin() -> None:
            if server.actor is not None and server.node is not None:
                server.actor.create_task(ask())

        self._cluster.world.at(self._cluster.world.now, begin, actor=server.actor)
