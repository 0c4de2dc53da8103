"""The container for all records of the lock table.

Equal logs make equal states, so no set is ever iterated: replicas must agree on every order.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping, MutableMapping
from dataclasses import dataclass, field
from typing import Literal

from holdfast import wire
from holdfast.table.containers import sharded_dict
from holdfast.table.deadlines import Expiring, ExpirySchedule
from holdfast.table.entities import (
    Closure,
    Hold,
    HoldEnd,
    Occupant,
    Queue,
    RedisKey,
    Session,
    VerificationPeriod,
    Waiter,
)
from holdfast.table.event_log import EventLog
from holdfast.table.formats.levels import LOWEST_LEVEL
from holdfast.table.formats.record_store import DONE
from holdfast.table.formats.stored_records import StoredRecords
from holdfast.table.history import HoldAndSessionEndHistory
from holdfast.table.limits.definitions import NODE_CHARS_MAX, ORIGINS_MAX, Limits
from holdfast.table.once.open_keys import OpenKeyIndex
from holdfast.table.operations import Origin
from holdfast.table.outcomes import Ended, Refused, StoredCheckpoint, StoredClosedBy, TableOutcome
from holdfast.table.portable import MoveState
from holdfast.table.queries.key_index import KeyIndex
from holdfast.table.readers import ReaderIndex
from holdfast.table.redis.redis_keys import RedisKeyspace
from holdfast.table.refused_acquires import RefusedAcquires
from holdfast.table.rules.refusals import sealed_refusal

OutcomeList = list[tuple[Origin, TableOutcome]]
QuotaKind = Literal["sessions", "holds"]
QuotaRecord = Session | Hold | RedisKey


@dataclass(slots=True, eq=False)
class LifetimeEventCounters:
    """Event counters since the cluster was created, for metrics. Snapshots store the fields in this order."""

    grants: int = 0
    releases: int = 0
    expired_holds: int = 0
    expired_sessions: int = 0
    wait_timeouts: int = 0
    forced_holds: int = 0
    deadlocks: int = 0


@dataclass(slots=True, eq=False)
class UsageCounts:
    """Cached usage counts for enforcing limits. Each can be recomputed from the records."""

    keys_waited: int = 0
    waiters_of_several: int = 0
    closed: dict[StoredClosedBy, int] = field(
        default_factory=lambda: {"delay": 0, "in_doubt": 0, "done": 0}
    )
    done_bytes: int = 0
    attempts_held: int = 0
    attempts_in_doubt: int = 0
    kept_bytes: int = 0
    checkpoint_bytes: int = 0
    quota_sessions: list[int] = field(default_factory=list)
    quota_holds: list[int] = field(default_factory=list)
    quota_waiters: list[int] = field(default_factory=list)
    quota_records: dict[tuple[QuotaKind, int], dict[QuotaRecord, None]] = field(
        default_factory=dict
    )
    """The records that count towards each small quota. Replicas have them in different orders."""


class OriginDeduplicator:
    """The last applied boot and sequence number of each node, so that each operation is applied once, in order.

    Invariant: an operation is applied if it continues its node's current boot (sequence = last + 1) or begins a newer boot
    (sequence = 1). Duplicates, operations of older boots and operations after a sequence gap are skipped without an outcome.
    Applying an operation after a gap would shut out the missing operation, and break the order on which the sender relies.
    """

    __slots__ = ("last",)

    def __init__(self) -> None:
        self.last: dict[str, tuple[int, int]] = {}

    def admit(self, origin: Origin) -> bool | None:
        """Record an operation's origin if it is the next in its node's sequence.

        Returns True if it is next, None if it is the first of a newer boot, and False if the operation must be skipped.
        """
        node, boot, sequence = origin
        last = self.last.get(node)
        if last == (boot, sequence - 1):
            self.last[node] = (boot, sequence)
            return True
        if sequence != 1 or (last is not None and boot <= last[0]):
            return False
        if last is None and (len(self.last) >= ORIGINS_MAX or len(node) > NODE_CHARS_MAX):
            return False
        self.last[node] = (boot, sequence)
        return None


class State:
    """All records and indexes of the lock table, which the log alone determines.

    `occupants` maps each unavailable key to its occupant: an exclusive hold, a phase of shared holds, a closure or a Redis key.
    From format level 7 on, done keys are in `records` instead; `find_occupant` and `find_closure` look in both.
    """

    __slots__ = (
        "attachments",
        "backup_confirmed_ms",
        "checkpoints",
        "cleanup_allowance",
        "closes_while_behind",
        "closures",
        "cluster_id",
        "cluster_time_ms",
        "crowded_key",
        "crowds_of_entry",
        "deadlines",
        "done",
        "effort",
        "event_log",
        "evictable",
        "first_done_ms",
        "generations",
        "history",
        "holds",
        "is_behind",
        "key_indexes",
        "last_term",
        "last_token",
        "level",
        "limits",
        "limits_revision",
        "move",
        "next_waiter",
        "occupants",
        "open_keys",
        "origins",
        "periods",
        "predecessors",
        "queues",
        "readers",
        "recorded_ends",
        "records",
        "recoveries",
        "redis",
        "refused",
        "seal",
        "sessions",
        "stray_sessions",
        "tally",
        "totals",
        "waiters",
        "waiters_examined",
        "wall_ms",
    )

    def __init__(self, limits: Limits) -> None:
        self.limits = limits
        self.limits_revision = 0
        self.level = LOWEST_LEVEL
        self.cluster_time_ms = 0
        self.last_term: int | None = None
        self.last_token = 0
        self.next_waiter = 1
        self.wall_ms = 0
        self.effort = 0  # records that the current operation has visited without pausing
        self.is_behind = False  # whether records past their deadline may remain; see `cleanup.py`
        self.cleanup_allowance = 0  # the keys that may be cleaned up now; negative after extra work
        self.waiters_examined = 0  # where the cleanup continues in `waiters`
        self.crowded_key: str | None = None  # whose cleanup a refused operation waits for
        self.crowds_of_entry: set[str] = set()  # the keys that this entry has found crowded
        self.closes_while_behind = 0  # numbers the sessions that close during this cleanup
        self.recorded_ends: dict[str, HoldEnd] = {}  # see `shared_ends.py`
        self.sessions: dict[str, Session] = {}
        self.readers = ReaderIndex(self.sessions)
        self.holds: MutableMapping[int, Hold] = {}
        self.occupants: MutableMapping[str, Occupant] = {}
        self.redis = RedisKeyspace()
        self.closures: dict[str, Closure] = {}
        self.recoveries: dict[str, Closure] = {}  # the doubts that running attempts have inherited
        self.open_keys: OpenKeyIndex | None = None  # derived; see `open_keys.py`
        self.key_indexes: dict[object, KeyIndex] = {}  # derived; see `key_index.py`
        self.generations: OrderedDict[str, tuple[int, int]] = OrderedDict()  # with their deadlines
        self.periods: Mapping[str, VerificationPeriod] = {}  # see `verification.py`
        self.move: MoveState | None = None  # see `seals.py`
        self.seal: Refused | None = None  # derived: the refusal of all grants, if `move` is sealed
        self.cluster_id: str | None = None  # see `succession.py`
        self.predecessors: list[tuple[str, str]] = []  # cluster ids, each with a key prefix
        self.first_done_ms: int | None = None  # when this incarnation first finished an attempt
        self.backup_confirmed_ms: int | None = None  # when this incarnation was last backed up
        self.stray_sessions = 0  # all that were ever opened
        self.records = StoredRecords()
        # The remaining done keys of each completed hold, by token; empty from format level 7 on.
        self.done: dict[int, tuple[Closure, ...]] = {}
        self.checkpoints: dict[str, StoredCheckpoint] = {}
        self.evictable: OrderedDict[str, None] = OrderedDict()  # see `checkpoints.py`
        self.queues: dict[str, Queue] = {}
        self.waiters: dict[int, Waiter] = {}
        self.attachments: dict[Origin, Waiter] = {}
        self.deadlines = ExpirySchedule(
            self.sessions, self.waiters, self.closures, self.occupants, self.redis
        )
        self.history = HoldAndSessionEndHistory(limits, self.records)
        self.refused = RefusedAcquires()
        self.origins = OriginDeduplicator()
        self.totals = LifetimeEventCounters()
        self.event_log = EventLog(limits.trail_blocks_max, limits.trail_bytes_max)
        count = len(limits.quotas)
        self.tally = UsageCounts(
            quota_sessions=[0] * count, quota_holds=[0] * count, quota_waiters=[0] * count
        )

    def set_move(self, move: MoveState) -> None:
        """Change the state of the table's move, and set or lift the seal accordingly."""
        self.move = move
        self.seal = sealed_refusal(move) if move.is_sealed else None

    def shard_if_large(self) -> None:
        """Replace `occupants` and `holds` by sharded mappings once they are large; nothing may be iterating over them."""
        count_max = sharded_dict.PLAIN_DICT_ITEMS_MAX
        if len(self.occupants) > count_max and type(self.occupants) is dict:
            self.occupants = sharded_dict.ShardedDict(sharded_dict.shard_of_key, self.occupants)
            self.deadlines.use_occupants(self.occupants)
        elif len(self.holds) > count_max and type(self.holds) is dict:
            self.holds = sharded_dict.ShardedDict(sharded_dict.shard_of_token, self.holds)

    @property
    def keys_in_use(self) -> int:
        """The number of keys that count towards `keys_held_max`.

        Redis keys have a limit of their own, and so have closed keys from format level 7 on.
        """
        count = len(self.occupants) - self.redis.count + self.tally.keys_waited
        return count - len(self.closures) if self.records.is_enabled else count

    @property
    def done_count(self) -> int:
        """The number of done records, including expired ones that are not yet deleted."""
        return self.tally.closed["done"] + self.records.counts[DONE]

    @property
    def done_records_in_use(self) -> int:
        """The usage of `done_max`: done records, and attempts that are held or in doubt."""
        return self.done_count + self.tally.attempts_held + self.tally.attempts_in_doubt

    @property
    def done_bytes_in_use(self) -> int:
        """The usage of `done_bytes_max`: stored results, and the room reserved for held attempts."""
        reserved = self.tally.attempts_held * wire.RESULT_BYTES_MAX
        return self.tally.done_bytes + self.records.result_bytes + reserved

    def is_overdue(self, record: Expiring) -> bool:
        """Return whether the deadline of a record has passed. Such a record has ended, even if it is not yet cleaned up."""
        return record.deadline_ms is not None and record.deadline_ms <= self.cluster_time_ms

    def move_deadline(self, session: Session, deadline_ms: int) -> None:
        """Change the deadline of a session, and its place in the orders that depend on it."""
        if session.deadline_ms == deadline_ms:
            return
        self.deadlines.cancel_session_expiry(session)
        session.deadline_ms = deadline_ms
        self.deadlines.schedule_session_expiry(session)
        self.readers.note_moved_end(session)

    def find_open_session(self, name: str) -> Session | None:
        """Return the session with this id unless it has ended, or None."""
        session = self.sessions.get(name)
        return None if self.is_behind and session and self.is_overdue(session) else session

    def find_session_end(self, name: str) -> Ended | None:
        """Return how a session has ended, or None if it is open or unknown."""
        if (session := self.sessions.get(name)) is None:
            return self.history.ended_sessions.get(name)
        return (session.ended or "expired") if self.is_overdue(session) else None

    def note_changed_closure(self, key: str) -> None:
        """Tell the index of open keys, if there is one, that `key` has entered or left `closures` or `recoveries`."""
        if self.open_keys is not None:
            self.open_keys.note_change(self, key)

    def find_closure(self, key: str) -> Closure | None:
        """Return the record of a key that is delayed, in doubt or done, or None."""
        return self.closures.get(key) or self._find_unexpired_done_record(key)

    def find_listed_closure(self, key: str) -> Closure | None:
        """Return the done, in-doubt or delay record of `key` for listings, even if an attempt is now recovering the key."""
        return self.recoveries.get(key) or self.find_closure(key)

    def find_occupant(self, key: str) -> Occupant | None:
        """Return the record that makes a key unavailable, or None."""
        return self.occupants.get(key) or self._find_unexpired_done_record(key)

    def _find_unexpired_done_record(self, key: str) -> Closure | None:
        closure = self.records.find_done(key)
        return closure if closure and (closure.deadline_ms or 0) > self.cluster_time_ms else None
