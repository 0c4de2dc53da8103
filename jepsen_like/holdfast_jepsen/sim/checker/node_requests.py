"""Checks that nodes answer requests promptly and clean up after departed callers, across leader changes and reconnects.

A node is *served* while it is caught up with one leader that commits, and both belong to a healthy majority. A *waiter* is an
acquire that is queued for a held lock.

* A served node responds with a definite outcome within `RESPONSE_TIMEOUT`, which is too soon for its resend timer to have helped.
* An operation that was refused for lack of a leader never takes effect.
* The waiter of a caller that has gone is removed from the queue, even if its node has died or restarted.
* A waiter with a request id is never removed while its caller waits. If its node was cut off, it stays for `GRACE_PERIOD`.

`sim.workload.callers` sends the requests. Durations are in nanoseconds, and are multiplied by the run's time scale (`sim.pace`).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from holdfast.table.formats.levels import HIGHEST_LEVEL
from holdfast.table.operations import Acquire
from holdfast.table.outcomes import Refused, Withdrawn
from holdfast_coordinator.node.types import Unknown, removed_node_refusal
from holdfast_jepsen.units import MILLISECOND, SECOND

if TYPE_CHECKING:
    from holdfast.table.operations import Operation
    from holdfast.table.outcomes import TableOutcome
    from holdfast.table.state import State
    from holdfast_jepsen.sim.cluster import Cluster
    from holdfast_jepsen.sim.node.server import Server

POLL_INTERVAL: Final = 50 * MILLISECOND
RESPONSE_TIMEOUT: Final = 400 * MILLISECOND
RESEND_DELAY: Final = 1_500 * MILLISECOND
"""The further time allowed under a resumed leader, whose followers cannot know that it dropped their operations."""
DEAD_NODE_DELAY: Final = SECOND
"""The further time allowed for a leader to treat a disconnected node as dead."""
GRACE_PERIOD: Final = (2_900 * MILLISECOND, 3_300 * MILLISECOND)
"""The least and the most time for which a node that knows a leader again keeps the waiters that it gave up."""
CALL_LIFETIME: Final = 12 * SECOND
"""The time for which a call is tracked. Acquires must wait for longer, so that no waiter times out meanwhile."""


@dataclass(eq=False, slots=True)
class Call:
    """One operation that a caller submitted to a running node process. Times are on the simulator's global clock."""

    server: Server
    process: int
    operation: Operation
    began_at: int
    ended_at: int | None = None
    """The time at which the caller got a response or disconnected."""
    was_refused: bool = False
    was_queued: bool = False
    kept_from: int | None = None
    """For a waiter that its node gave up: the earliest time at which its grace period can have begun."""

    @property
    def is_process_alive(self) -> bool:
        """Return whether the node that received this call has neither stopped nor restarted since."""
        return self.server.actor is not None and self.server.start_count == self.process


class NodeRequestChecker:
    """Reports late or wrong responses from nodes that have a healthy leader, and queued acquires removed too early or too late."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._report = cluster.invariants.report_violation
        self._calls: list[Call] = []
        self._served_since: dict[str, int] = {}
        self._leadership: tuple[int, int] | None = None
        """The term that was last seen, and how often its leader had resumed it."""
        self._committed = 0

    def start(self) -> None:
        """Start checking the tracked requests periodically, by scheduling the next check."""
        self._world.after(POLL_INTERVAL * self._world.pace, self._poll)

    def record_call(self, server: Server, operation: Operation) -> Call:
        """Start tracking an operation that is being submitted to `server`."""
        self._calls.append(Call(server, server.start_count, operation, self._world.now))
        return self._calls[-1]

    def record_disconnect(self, call: Call) -> None:
        """Record that a caller has disconnected before the response."""
        call.ended_at = self._world.now

    def check_response(self, call: Call, outcome: TableOutcome | Unknown) -> None:
        """Check and record the response to a call."""
        server, operation, now = call.server, call.operation, self._world.now
        call.ended_at = now
        call.was_refused = isinstance(outcome, Refused) and outcome.code == "no_leader"
        if isinstance(operation, Acquire) and operation.request_id is not None:
            if isinstance(outcome, Withdrawn):
                self._report(f"{server.name} withdrew {operation.session}, whose caller waits")
            elif isinstance(outcome, Unknown):
                call.kept_from = now
        if outcome == removed_node_refusal(server.name):
            return  # a node that was added again notices that only at its next housekeeping
        if call.was_refused or isinstance(outcome, Unknown | Withdrawn):
            since = self._served_since.get(server.name, now)
            if since < call.began_at and server in self._find_served_nodes():
                self._report(f"{server.name} follows a healthy leader, and responded {outcome}")

    def _poll(self) -> None:
        self.start()
        now, leader, invariants = self._world.now, self._cluster.leader, self._cluster.invariants
        term = 0 if leader is None or leader.engine is None else leader.engine.term
        self._leadership, before = (term, invariants.resumptions[term]), self._leadership
        since = self._served_since if self._leadership == before else {}
        self._served_since = {
            each.name: since.get(each.name, now) for each in self._find_served_nodes()
        }
        self._committed = invariants.highest_committed
        oldest = now - CALL_LIFETIME * self._world.pace
        self._calls = [each for each in self._calls if each.began_at > oldest and _is_open(each)]
        for call in self._calls:
            if call.kept_from is not None and call.server.node and call.server.node.leader is None:
                is_still_cut_off = now - call.kept_from <= POLL_INTERVAL * self._world.pace
                call.kept_from = now if is_still_cut_off else call.kept_from
        node = None if leader is None else leader.node
        if node is not None and node.name in self._served_since and node.is_table_readable:
            state = node.machine.state
            waiting = {each.session for each in state.waiters.values()}
            timeout = RESPONSE_TIMEOUT + (RESEND_DELAY if invariants.resumptions[term] else 0)
            for call in self._calls:
                self._check_call(call, state, waiting, timeout, self._served_since[node.name])

    def _find_served_nodes(self) -> list[Server]:
        leader = self._cluster.leader
        kernel = None if leader is None or leader.engine is None else leader.engine.kernel
        if kernel is None or not kernel.has_own_term_commit or kernel.is_transferring_leadership:
            return []
        invariants = self._cluster.invariants
        majority = self._cluster.liveness.find_healthy_majority(POLL_INTERVAL)
        if (
            self._leadership != (kernel.term, invariants.resumptions[kernel.term])
            or leader not in majority
            or any(each.sync_delay for each in majority)
        ):
            return []
        return [
            each
            for each in majority
            if each.engine is not None
            and (own := each.engine.kernel) is not None
            and (own.leader, own.term) == (kernel.leader, kernel.term)
            and own.applied_index >= self._committed
            and each.level == HIGHEST_LEVEL
            and each.name in invariants.configurations.voters
        ]

    def _check_call(
        self, call: Call, state: State, waiting: set[str], timeout: int, leads_since: int
    ) -> None:
        operation, name, now = call.operation, call.server.name, self._world.now
        served_since = self._served_since.get(name, now)
        if isinstance(operation, Acquire):
            if call.was_refused and operation.session in state.sessions:
                self._report(
                    f"{name} refused the acquire of {operation.session}, which took effect"
                )
            if operation.session in waiting:
                call.was_queued = True
                self._check_waiter(call, operation, timeout, served_since, leads_since)
            elif call.was_queued and call.kept_from is not None:
                if not self._has_elapsed(call.kept_from, GRACE_PERIOD[0]):
                    self._report(f"{name} withdrew {operation.session} within its grace period")
                call.kept_from = None
        is_pending = call.ended_at is None and call.is_process_alive and not call.was_queued
        if is_pending and self._has_elapsed(max(served_since, call.began_at), timeout):
            self._report(f"{name} follows a healthy leader, and leaves a request unanswered")

    def _check_waiter(
        self, call: Call, acquire: Acquire, timeout: int, served_since: int, leads_since: int
    ) -> None:
        server = call.server
        if call.is_process_alive:
            if call.ended_at is None:
                return
            since = max(served_since, call.ended_at)
            if acquire.request_id is not None:
                assert server.node is not None
                timeout += GRACE_PERIOD[1]
                if server.node.engine.timing.backoff_ms:
                    call.ended_at = self._world.now  # the grace period backs off too
        elif acquire.request_id is not None:
            return  # its caller may repeat the acquire at any time
        elif server.actor is None and server in self._cluster.servers:
            since, timeout = max(leads_since, server.disturbed_at), timeout + DEAD_NODE_DELAY
        else:
            since = served_since
        if self._has_elapsed(since, timeout):
            self._report(
                f"{acquire.session} still waits, although its caller at {server.name} left"
            )

    def _has_elapsed(self, since: int, duration: int) -> bool:
        return self._world.now - since > duration * self._world.pace


def _is_open(call: Call) -> bool:
    """Return whether a call must still be tracked: it awaits a response, or is an acquire that may be queued or was refused."""
    operation = call.operation
    has_session = isinstance(operation, Acquire) and bool(operation.wait_ms or call.was_refused)
    return has_session or (call.ended_at is None and call.is_process_alive)
