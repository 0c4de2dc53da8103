"""Throttling of new work while snapshots lag, which bounds the memory of every node.

A node's backlog is the memory that a snapshot would free, in percent of the size that triggers a snapshot. Nodes report their
backlogs to each other, because a write at one node uses memory on all. Each node applies these rules to its own callers:

* New work is delayed while any healthy node's backlog is above `SLOW_PERCENT`. The delay grows with the backlog.
* New work is refused while this node is at `FULL_PERCENT`, or while the nodes below that level are too few for a quorum.
* A node that the quorum does not need *pauses* when its backlog is too large: it hands over its leadership, sends its callers to
  other nodes, and accepts no entries. It resumes when its snapshots have caught up, or as soon as a quorum needs it.

Renewals, releases and other operations on existing work are never delayed or refused, so a node that a quorum needs never pauses.
New work is an acquire, a new session, an import, or a new value on the Redis port, where the refusal is `LOADING`.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from typing import TYPE_CHECKING, Final, Literal, NamedTuple, get_args

import structlog

from holdfast.protocol.cluster.node_report import ThrottleStatus
from holdfast.table.entities import RedisKey
from holdfast.table.operations import Acquire, ImportRecords, OpenSession, RedisTransaction
from holdfast.table.outcomes import Overloaded
from holdfast.table.redis.redis_keys import is_unlock_latch

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

    from holdfast.table.machine import Machine
    from holdfast.table.operations import Operation, RedisWrite
    from holdfast_coordinator.node.types import Submission

log = structlog.get_logger("holdfast.node")

SLOW_PERCENT: Final = 150
"""The backlog above which new work is delayed: half a snapshot's worth has built up while one is being taken."""

FULL_PERCENT: Final = 200
"""The backlog at which new work is refused. With the table's full caches, a node then stays below 400 MiB."""

PAUSE_PERCENT: Final = 225
"""The backlog at which a node pauses although its snapshots work. If they fail, it pauses at `FULL_PERCENT`."""

DELAY_MS_MAX: Final = 250
"""The longest delay of new work, below the time after which a client also asks another node."""

RETRY_AFTER_MS: Final = 1_000
"""The retry delay of refused work. The backlog falls only when a snapshot ends, which takes seconds."""

Condition = Literal["ok", "not_ready", "failing", "paused"]
CONDITIONS: Final = get_args(Condition)


class BacklogReport(NamedTuple):
    """A node's report to its peers of its health and its backlog, the memory that its next snapshots will free.

    `percent` is 100 when a snapshot is due. Values up to `SLOW_PERCENT` are reported as 0.
    """

    percent: int = 0
    condition: Condition = "ok"

    @property
    def can_carry_load(self) -> bool:
        """Whether the reporting node is healthy and its snapshot backlog leaves room for new writes."""
        return self.condition == "ok" and self.percent < FULL_PERCENT


NO_BACKLOG: Final = BacklogReport()


def decide_throttle(
    name: str,
    own: BacklogReport,
    peers: Mapping[str, BacklogReport],
    *,
    voters: Collection[str],
    leader: str | None,
) -> ThrottleStatus:
    """Decide from the nodes' snapshot backlogs whether node `name` accepts, delays or refuses new requests, or stops replicating.

    `own.condition` is "paused" if the node has been paused until now.
    """
    quorum = len(voters) // 2 + 1
    is_spare = sum(peers[each].can_carry_load for each in voters if each in peers) >= quorum
    pause_percent = {"paused": SLOW_PERCENT + 1, "failing": FULL_PERCENT}
    if is_spare and own.percent >= pause_percent.get(own.condition, PAUSE_PERCENT):
        return ThrottleStatus("paused", cause=name)

    reports = {**peers, name: own}
    by_backlog = sorted((reports[each].percent, each) for each in voters if each in reports)
    binding = by_backlog[:quorum][-1:]
    if not (is_spare and own.condition == "failing"):
        binding.append((own.percent, name))
    if leader is not None and leader in peers and peers[leader].condition == "paused":
        binding.append((peers[leader].percent, leader))  # it grows until it has handed over
    percent, cause = max(binding)
    if percent >= FULL_PERCENT:
        return ThrottleStatus("refusing", cause=cause)

    keeping_up = [(each.percent, peer) for peer, each in peers.items() if each.condition == "ok"]
    percent, cause = max(binding + keeping_up)
    fraction = min(1.0, max(0, percent - SLOW_PERCENT) / (FULL_PERCENT - SLOW_PERCENT))
    delay_ms = int(DELAY_MS_MAX * fraction**2)
    return ThrottleStatus("delaying", delay_ms, cause) if delay_ms else ThrottleStatus()


def is_new_work(operation: Operation, machine: Machine) -> bool:
    """Return whether `operation` starts new work, such as a first acquire, and so may be throttled. Renewals and releases do not.

    An acquire whose request id is already in the lock table `machine` is a retry. `machine` may have a log entry half applied.
    """
    if isinstance(operation, Acquire):
        request_id = operation.request_id
        return request_id is None or not machine.has_stored_request_id(
            operation.session, request_id
        )
    if isinstance(operation, RedisTransaction):
        writes = operation.writes
        is_redisson_unlock = len(writes) == 2 and is_unlock_latch(writes[1].key)
        return not is_redisson_unlock and any(_is_new_redis_value(w, machine) for w in writes)
    return isinstance(operation, OpenSession | ImportRecords)


def _is_new_redis_value(write: RedisWrite, machine: Machine) -> bool:
    """Return whether a write does more than delete a key or change its expiry."""
    if write.value is None:
        return False
    current = machine.state.occupants.get(write.key)
    return write.is_new or type(current) is not RedisKey or current.value != write.value


class Throttle:
    """A limiter that delays or refuses a node's new requests while snapshots lag behind the log.

    Args:
        name: This node's name.
        clock_ns: Returns the time in nanoseconds.
        release: Receives the submissions whose delay has ended, in order.
    """

    def __init__(
        self, name: str, clock_ns: Callable[[], int], release: Callable[[list[Submission]], None]
    ) -> None:
        self.status = ThrottleStatus()
        self.report = NO_BACKLOG
        self.is_active = False
        self.refusal: Overloaded | None = None
        """The refusal to return for new work, or None while new work is accepted."""
        self.delayed: deque[Submission] = deque()
        """The submissions being delayed. Load shedding bounds their number by counting them as in flight."""
        self.counts: Counter[str] = Counter(delayed=0, refused=0)
        self._name = name
        self._clock_ns = clock_ns
        self._release = release
        self._timer: asyncio.TimerHandle | None = None

    def update(
        self,
        percent: int,
        peers: Mapping[str, BacklogReport],
        *,
        is_failing: bool,
        is_ready: bool,
        voters: Collection[str],
        leader: str | None,
    ) -> None:
        """Recompute the throttle's state from this node's snapshot backlog and the reports of its connected peers."""
        percent = percent if percent > SLOW_PERCENT else 0
        condition: Condition = "failing" if is_failing else "ok"
        if not (is_ready or is_failing) and (percent or any(p.percent for p in peers.values())):
            condition = "not_ready"
        before = self.status
        own = BacklogReport(percent, "paused" if before.state == "paused" else condition)
        self.status = status = decide_throttle(self._name, own, peers, voters=voters, leader=leader)
        self.report = BacklogReport(percent, "paused" if status.state == "paused" else condition)
        self.is_active = status.state != "none"
        self.refusal = None
        if status.state in ("refusing", "paused") and status.cause is not None:
            fails = is_failing if status.cause == self._name else peers[status.cause][1] != "ok"
            self.refusal = _build_refusal(status.cause, is_failing=fails)
        _log_change(before, status)

    def delay(self, submission: Submission) -> None:
        """Queue the request `submission` until the throttle's current delay has passed since `submission.admitted_ns`."""
        self.counts["delayed"] += 1
        self.delayed.append(submission)
        if self._timer is None:
            self._set_timer(self.status.delay_ms / 1000)

    def stop(self) -> None:
        """Stop releasing delayed requests. The caller must answer the requests that remain in `delayed`."""
        if self._timer is not None:
            self._timer.cancel()

    def release_due(self) -> None:
        """Pass on the delayed requests that have waited long enough, and set the timer for the next delayed request."""
        self.stop()
        self._timer = None
        delayed, due = self.delayed, list["Submission"]()
        cutoff_ns = self._clock_ns() - self.status.delay_ms * 1_000_000
        while delayed and delayed[0].admitted_ns <= cutoff_ns:
            due.append(delayed.popleft())
        if delayed:
            self._set_timer((delayed[0].admitted_ns - cutoff_ns) / 1e9)
        if due:
            self._release(due)

    def _set_timer(self, seconds: float) -> None:
        # A timer can fire a millisecond early. The slack also lets neighbours share a log entry.
        self._timer = asyncio.get_running_loop().call_later(seconds + 0.002, self.release_due)


def _build_refusal(cause: str, *, is_failing: bool) -> Overloaded:
    why = "are failing or stalled" if is_failing else "are not keeping up"
    detail = (
        f"new work is refused because the snapshots of {cause} {why}, and its memory is bounded; "
        "retry later, and see `holdfast doctor`"
    )
    return Overloaded("overloaded", detail, retry_after_ms=RETRY_AFTER_MS)


def paused_node_refusal(name: str) -> Overloaded:
    """Build the error that tells clients to retry on another node, because node `name` has paused until its snapshots catch up."""
    detail = f"{name} has paused until its snapshots catch up; retry on another node, and see `holdfast doctor`"
    return Overloaded("no_leader", detail, retry_after_ms=0)


def _log_change(before: ThrottleStatus, after: ThrottleStatus) -> None:
    """Log when the throttle enters or leaves the "refusing" or "paused" state. Delays are routine under load, and not logged."""
    if after.state == before.state:
        return
    if after.state in ("refusing", "paused"):
        log.warning("throttle_started", state=after.state, cause=after.cause)
    elif before.state in ("refusing", "paused"):
        log.info("throttle_ended", state=before.state)
