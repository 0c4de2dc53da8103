"""The record types of a history: client operations, leases, and the intervals in which clients relied on a lock.

An operation takes effect between its call and its return. One without a definite response has no return time, and may take effect
at any time after its call, or never. Retries under one request id count as one operation. All times are nanoseconds on the
harness's global clock, which clients cannot read.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any, Literal

if TYPE_CHECKING:
    from collections.abc import Mapping

    from holdfast_jepsen.history.transactions import Transaction

Kind = Literal["acquire", "release", "complete", "cancel", "end", "told over", "read", "force"]
"""The type of an operation.

* `read` asks who holds a key.
* `force` is a forced release by an operator.
* `cancel` cancels the acquire with id `request`, which may already have been granted.
* `end` closes the session and releases all its holds.
* `told over` is any call that was refused because its session had ended.
"""

Result = Literal["ok", "held", "done", "not_held", "refused", "unknown", "pending"]
"""The result of an operation.

* `held`: refused because other clients hold the key.
* `done`: refused because the key has a done record, under the token in `Operation.done`.
* `not_held`: refused because the hold has ended.
* `refused`: any other definite refusal, which implies nothing about the lock's state.
"""


@dataclass(frozen=True, slots=True)
class ObservedHolder:
    """A lock holder as reported by a refused acquire or by a read."""

    token: int
    session: str
    shared: bool = False
    limit: int = 0


@dataclass(slots=True)
class Operation:
    """One client request in a history, with its response and its call and return times in nanoseconds."""

    process: str
    kind: Kind
    keys: tuple[str, ...]
    session: str
    called: int
    returned: int | None = None
    result: Result = "pending"
    token: int = 0
    holders: tuple[ObservedHolder, ...] = ()
    """All holders of the key, as reported by a refusal or a read. Empty means "not reported" in a refusal and "free" in a read."""
    ttl_ns: int = 0
    """The lease that the grant starts, for an acquire with an implicit session; the retention of the result, for a completion."""
    shared: bool = False
    limit: int = 0
    """The number of permits if the lock is a semaphore, otherwise 0."""
    fences: tuple[int, ...] = ()
    """The fencing token for each of `keys` in a shared grant without a limit: the token that opened the key's shared phase."""
    done: int = 0
    """The token under which the key's work was completed, as reported by a refusal with result `done`."""
    request: int = 0
    """The request id of an acquire within its session, or of the acquire that a cancel targets; 0 if there is none."""
    on_unclean: str = "grant"
    delay_ms: int = 0
    require_clean: bool = False
    """Whether the acquire must be refused if the key's previous hold ended uncleanly."""
    horizon: int = 0
    """The token up to which the cluster may have forgotten how holds ended, as reported by a grant."""
    queued: int | None = None
    """The time from which the acquire was certainly queued until its grant; None if it did not wait or the time is unknown."""
    freed: tuple[str, ...] = ()
    """The keys that a completion releases without marking them done."""
    reopens: bool = False
    """Whether the acquire may take its first key although that is done, as `settle` of a payment does."""


@dataclass(frozen=True, slots=True)
class Lease:
    """A session open or renewal that the cluster acknowledged.

    It guarantees that the session lasts until `sent` plus `ttl_ns`, minus an allowance for clock drift.
    """

    session: str
    sent: int
    ttl_ns: int
    answered: int = 0
    """The time at which the client got the response, or 0 if that was not recorded."""


@dataclass(slots=True)
class Belief:
    """The interval, in nanoseconds, during which a client believed that it held a key."""

    process: str
    key: str
    token: int
    begun: int
    ended: int
    alone: bool = True
    """Whether the hold is exclusive rather than shared."""


@dataclass(slots=True)
class History:
    """The operations, leases and other client observations of one run, which the checkers take as input."""

    operations: list[Operation] = field(default_factory=list)
    leases: list[Lease] = field(default_factory=list)
    beliefs: list[Belief] = field(default_factory=list)
    checkpoints: dict[int, int] = field(default_factory=dict)
    """The number of the last acknowledged checkpoint of each token."""
    client_violations: list[str] = field(default_factory=list)
    """The violations that clients detected themselves. Live runs ignore them, because some of these checks need virtual time."""
    transactions: list[Transaction] = field(default_factory=list)
    """The Redis transactions on several keys that took effect, or may have."""
    transactions_begun: int = 0

    def finish(self) -> None:
        """Mark all pending operations as having an unknown outcome, at the end of a run."""
        for operation in self.operations:
            if operation.result == "pending":
                operation.result, operation.returned = "unknown", None

    def set_queue_times(self, since: Mapping[int, int]) -> None:
        """Record on each granted acquire the time from which it was known to be waiting in the queue, for the fairness check.

        `since` maps the token of a grant to the time at which the Raft log first showed its request as queued.
        """
        for grant in self.grants():
            grant.queued = since.get(grant.token)

    def end_force_released_beliefs(self) -> None:
        """Cut short the intervals in which clients believed that they held a lock, at the time of its first forced release.

        An interval ends when the forced release was requested, and is removed if it began later. The client learns of the release
        only at its next renewal. Until then the fencing token protects the resource, so an overlap is no violation.
        """
        newest_first = reversed(self.operations)
        forced = {each.token: each.called for each in newest_first if each.kind == "force"}
        for belief in self.beliefs:
            if belief.token in forced:
                belief.ended = min(belief.ended, max(forced[belief.token], belief.begun))
        self.beliefs = [
            each for each in self.beliefs if each.token not in forced or each.ended > each.begun
        ]

    def grants(self) -> list[Operation]:
        """Return the acquires whose grant has reached the client."""
        return [each for each in self.operations if each.kind == "acquire" and each.result == "ok"]

    def answer_times(self) -> list[int]:
        """Return the time of the response to each operation that got a definite one."""
        answered = (each for each in self.operations if each.result != "unknown")
        return [each.returned for each in answered if each.returned is not None]

    def keys(self) -> list[str]:
        """Return all lock keys in the history, sorted."""
        return sorted({key for operation in self.operations for key in operation.keys})

    def to_json_lines(self) -> str:
        """Serialize the operations, the leases and the intervals in which clients relied on a lock as JSON Lines, by start time."""
        rows: list[dict[str, Any]] = []
        rows += (
            {"type": "operation", "at": each.called, **asdict(each)} for each in self.operations
        )
        rows += ({"type": "lease", "at": each.sent, **asdict(each)} for each in self.leases)
        rows += ({"type": "belief", "at": each.begun, **asdict(each)} for each in self.beliefs)
        rows.sort(key=lambda row: int(row["at"]))
        return "".join(json.dumps(row) + "\n" for row in rows)
