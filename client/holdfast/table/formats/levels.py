"""Format levels: the versions of the log format and its semantics. The level of a cluster only rises.

Invariant: behaviour that differs between levels depends on the level of the replicated STATE, never on the program's version. Old
and new versions that apply the same log at the same level therefore have byte-identical states and snapshots. A version never reads
data of a level that it does not know.

    level  what it brings
    1      entries of version 1, snapshots of version 2
    2      entries say at which level they were written; the state and its snapshots (version 3) know their level
    3      a refusal names a hundred holders, or deadlock edges, at most; a force-release can be confined to prefixes;
           a lease can be reset, and a hold be replaced (the Redis port)
    4      cluster membership is recorded and changed in the log (raft/membership/reconfiguration.py)
    5      attempts (`once`); releases with an outcome; completing some keys of a hold; resolving a key as done
    6      Redis keys are records without a session (`redis_migration.py`); Redis transactions, scripts and databases
    7      done records and unclean ends are in a record store (`stored_records.py`); the limits are state and change in the log
    8      a doubt has details and outlives later attempts (`doubts.py`); kept arguments, lookups, pending and declined keys,
           new idempotency keys (`generations.py`); the history has the results that an operator changes; verification periods
           (`verification.py`) and imports (`portable_records.py`); a quota counts every lock in a Redis database (`quotas.py`);
           Redis values of up to 256 KiB
    9      attempts of payments: a doubt has a note and the time of its first grant, and a lookup can reopen a done key;
           the cluster has an id, and notices clients of another cluster (`succession.py`)
    10     no limit on records refuses an attempt whose key already has a record (`attempts.py`);
           a leader announces commits that its own disk still lacks (raft/core/replication.py);
           a stray client of another cluster is refused alone (`succession.py`)
    11     the refusal of an acquire that would have made its own session is remembered (`refused_acquires.py`);
           expiries and the holds of ended sessions are cleaned up over several entries (`cleanup.py`);
           a `resolve` can expect a recorded outcome (`resolution.py`)
    12     how the holds of a key ended does not depend on when they are cleaned up (`shared_ends.py`, `endings.py`);
           a refusal is stored without its result (`stored_refusals.py`);
           the condition of a `resolve` also covers whether the key is pending (`resolution.py`)
    13     a force-release can end one reader alone, and says what it has done (`operator_rules.py`);
           a verification period can refuse attempts without a lookup (`verification.py`); an attempt can confirm a grant from
           the queue; a payment's key is closed only after booking, and `once` cannot take its doubt (`doubts.py`, `attempts.py`);
           a leader answers the first try of a duplicate without an entry (`duplicates.py`); a move seals the table (`seals.py`);
           the state has the time of the last confirmed backup

An entry of a higher level raises the state to it, before anything else in the entry. The leader's node decides when to write such
an entry (`peer_levels.py`); docs/operations/upgrading.md gives the release of each level.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from msgspec import Struct

from holdfast.table import operations, portable

if TYPE_CHECKING:
    from collections.abc import Mapping

LOWEST_LEVEL: Final = 1
"""The first format level. Every version replays it and all later ones, because stored journals and snapshots have them."""

LOWEST_SERVED_LEVEL: Final = 12
"""The lowest format level at which a node serves clients. The previous release must support it."""

HIGHEST_LEVEL: Final = 13
"""The newest format level that this version supports."""

LEVEL_MAX: Final = 100
"""The largest number that is recognized as a format level, supported or not."""

BOUNDED_REFUSALS_LEVEL: Final = 3
"""The format level from which a refusal lists a bounded number of holders."""

ATTEMPTS_LEVEL: Final = 5
"""The format level that adds attempts and failed holds, and lets a cancelled grant leave its keys unchanged."""

REDIS_KEYS_LEVEL: Final = 6
"""The format level from which the Redis port has its own records and operations."""

STORED_RECORDS_LEVEL: Final = 7
"""The format level from which done records and unclean ends are in a record store, and the limits are replicated."""

DOUBT_DETAILS_LEVEL: Final = 8
"""The format level from which closed keys have details, and attempts can be marked."""

LARGE_REDIS_VALUES_LEVEL: Final = 8
"""The format level from which a Redis value may exceed 4 KiB."""

PAYMENTS_LEVEL: Final = 9
"""The format level that adds payment attempts, which can record a note in their key and reopen a done key."""

CLUSTER_ID_LEVEL: Final = 9
"""The format level from which a cluster has an id."""

TAKEOVER_AT_LIMIT_LEVEL: Final = 10
"""The format level from which an attempt may take over the record of its key at any limit on records."""

STRAY_CLIENTS_LEVEL: Final = 10
"""The format level from which a cluster tells a stray client from a client of a cluster that it has replaced."""

REFUSED_ACQUIRES_LEVEL: Final = 11
"""The format level from which an acquire without an open session gets the same refusal when it is repeated."""

GRADUAL_CLEANUP_LEVEL: Final = 11
"""The format level from which one entry cleans up a bounded number of ended holds and expired records."""

CONDITIONAL_RESOLVE_LEVEL: Final = 11
"""The format level from which a `resolve` can name the recorded outcome that it expects."""

ORDERED_CLEANUP_LEVEL: Final = 12
"""The format level from which the time of a cleanup does not change how the holds of a key have ended."""

REFUSAL_RETENTION_LEVEL: Final = 12
"""The format level from which a refusal is stored without its result, which therefore ends with its retention."""

FIRST_TRIES_LEVEL: Final = 13
"""The format level from which every node knows the messages with which a leader answers a duplicate without a log entry."""

PENDING_CONDITION_LEVEL: Final = 12
"""The format level from which the condition of a `resolve` can say whether the key was pending."""

CONFIRMED_GRANTS_LEVEL: Final = 13
"""The format level from which an attempt may set `confirms`."""

REFUSING_PERIODS_LEVEL: Final = 13
"""The format level from which a verification period that begins after a loss refuses attempts without a lookup."""

BOOK_BEFORE_CLOSE_LEVEL: Final = 13
"""The format level from which neither `once` nor an operator's first result can finish a payment without its booking."""

SEALS_LEVEL: Final = 13
"""The format level from which the table has the state of a move, which can seal it."""

BACKUP_TIME_LEVEL: Final = 13
"""The format level from which the table has the time of the last confirmed backup."""

EXACT_FORCE_LEVEL: Final = 13
"""The format level from which a force-release can end one reader alone, and its outcome tells a repeat and names further keys."""

FIELD_LEVELS: Final[Mapping[type[Struct], Mapping[str, int]]] = {
    operations.OpenSession: {"session ttl_ms owner": 1},
    operations.ReopenSession: {"session ttl_ms owner cluster_id prefixes": 9},
    operations.ReopenWithSilence: {"session ttl_ms owner cluster_id prefixes silence_ms": 10},
    operations.RenewSession: {"session": 1},
    operations.CloseSession: {"session": 1},
    operations.Acquire: {
        "keys session ttl_ms wait_ms request_id settled owner context": 1,
        "terms": 1,
    },
    operations.Terms: {"mode limit on_unclean delay_ms require_clean": 1, "attempt": 5},
    operations.Attempt: {
        "key digest recover": 5,
        "arguments lookup any_digest": 8,
        "verify": 8,
        "payment reopen": 9,
        "confirms": CONFIRMED_GRANTS_LEVEL,
    },
    operations.Release: {"session token": 1},
    operations.ReleaseWithOutcome: {"session token outcome": 5},
    operations.ReleaseWithError: {"session token outcome error": 8},
    operations.MarkAttempt: {"session token mark check_after_ms": 8},
    operations.MarkWithNote: {"session token mark check_after_ms note": 9},
    operations.Complete: {"session token result retain_ms": 1},
    operations.CompleteKeys: {"session token result retain_ms keys": 5},
    operations.Checkpoint: {"session token value number": 1},
    operations.ForceRelease: {"key token reason operator": 1},
    operations.ForceReleaseWithin: {
        "key token reason operator prefixes": 3,
        "alone": EXACT_FORCE_LEVEL,
    },
    operations.Resolve: {"key token reason operator": 1},
    operations.ResolveDone: {"key token reason operator result retain_ms": 5},
    operations.ResolveWithNewIdempotencyKey: {"key token reason operator": 8},
    operations.ResolveIfUnchanged: {
        "request recorded": CONDITIONAL_RESOLVE_LEVEL,
        "pending": PENDING_CONDITION_LEVEL,
    },
    operations.SetVerification: {"action prefix duration_ms reason operator": 8},
    operations.ImportRecords: {"records floor prefix operator": 8, "move": SEALS_LEVEL},
    operations.ChangeMove: {"expected new": SEALS_LEVEL},
    operations.ConfirmBackup: {"": BACKUP_TIME_LEVEL},
    portable.MoveState: {"id stage other operator": SEALS_LEVEL},
    portable.PortableRecord: {"key digest result retain_ms doubt generation": 8},
    portable.PortableDoubt: {
        "ended age_ms owner context ended_wall_ms error arguments check_after_ms "
        "later_attempts later_age_ms later_wall_ms later_error": 8,
        "first_age_ms note": 9,
    },
    operations.SetLease: {"session token ttl_ms deadline_ms": 3},
    operations.ReplaceHold: {"session token successor ttl_ms owner context": 3},
    operations.RedisTransaction: {"writes reads owner epoch listing": 6},
    operations.RedisWrite: {"key value ttl_ms kind is_new": 6},
    operations.RedisRead: {"key version free_since_token": 6},
    operations.RedisListing: {"prefix revision": 6},
    operations.LoadRedisScript: {"source": 6},
    operations.FlushRedisScripts: {"": 6},
    operations.SetRedisDatabases: {"separate": 6},
    operations.SetLimits: {"revision values quotas": 7},
    operations.QuotaValues: {"prefix owner sessions holds waiters": 7},
    operations.Cancel: {"session request_id": 1},
    operations.Withdraw: {"node boot sequence": 1},
    operations.Barrier: {"": 1},
    operations.CleanUp: {"": GRADUAL_CLEANUP_LEVEL},
    operations.Malformed: {"reason": 1},
}
"""The fields of every operation and of every struct in one, in order and in groups, with the format level that added each group.

The first group is always encoded. Later groups are left out from the end while their fields have the default values, and then they
require no level. Never change a released group: append a new one. A type or field that is missing here requires `HIGHEST_LEVEL`.
"""


@dataclass(frozen=True, slots=True)
class FormatLevelRange:
    """The inclusive range of format levels at which a node serves. It also replays all lower levels.

    `held` is true if the configuration caps `highest`.
    """

    lowest: int = LOWEST_SERVED_LEVEL
    highest: int = HIGHEST_LEVEL
    held: bool = False

    def explain_unsupported(self, level: int) -> str | None:
        """Return why data of a format level cannot be read, as a phrase to follow a file's name, or None if it can."""
        if level <= self.highest:
            return None
        if self.held:
            return (
                f"has format level {level}, but format_level_max limits this node to {self.highest}; a cluster's level "
                "cannot be lowered: remove format_level_max"
            )
        return (
            f"has format level {level}, but this version of holdfast supports levels up to {self.highest}; start "
            "the newer version that wrote it"
        )


SUPPORTED_LEVELS: Final = FormatLevelRange()
