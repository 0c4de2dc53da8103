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

An entry of a higher level raises the state to it, before anything else in the entry. The leader's node decides when to write such
an entry (`peer_levels.py`); docs/operations/upgrading.md gives the release of each level.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from holdfast.table import operations
from holdfast.table.operations import Acquire, ImportRecords

if TYPE_CHECKING:
    from collections.abc import Mapping

    from holdfast.table.operations import Operation

LOWEST_LEVEL: Final = 1
"""The oldest format level that this version supports."""

HIGHEST_LEVEL: Final = 11
"""The newest format level that this version supports."""

LEVEL_MAX: Final = 100
"""The largest number that is recognized as a format level, supported or not."""

BOUNDED_REFUSALS_LEVEL: Final = 3
"""The format level from which a refusal lists a bounded number of holders."""

MEMBERSHIP_CHANGES_LEVEL: Final = 4
"""The format level from which the log and snapshots record cluster membership."""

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

UNSTORED_COMMITS_LEVEL: Final = 10
"""The format level that a follower must support to be told of commits that its leader has not stored."""

STRAY_CLIENTS_LEVEL: Final = 10
"""The format level from which a cluster tells a stray client from a client of a cluster that it has replaced."""

REFUSED_ACQUIRES_LEVEL: Final = 11
"""The format level from which an acquire without an open session gets the same refusal when it is repeated."""

GRADUAL_CLEANUP_LEVEL: Final = 11
"""The format level from which one entry cleans up a bounded number of ended holds and expired records."""

GUARDED_RESOLVE_LEVEL: Final = 11
"""The format level from which a `resolve` can name the recorded outcome that it expects."""

OPERATION_LEVELS: Final[Mapping[type[Operation], int]] = {
    operations.ForceReleaseWithin: 3,
    operations.SetLease: 3,
    operations.ReplaceHold: 3,
    operations.ReleaseWithOutcome: ATTEMPTS_LEVEL,
    operations.CompleteKeys: ATTEMPTS_LEVEL,
    operations.ResolveDone: ATTEMPTS_LEVEL,
    operations.RedisTransaction: REDIS_KEYS_LEVEL,
    operations.LoadRedisScript: REDIS_KEYS_LEVEL,
    operations.FlushRedisScripts: REDIS_KEYS_LEVEL,
    operations.SetRedisDatabases: REDIS_KEYS_LEVEL,
    operations.SetLimits: STORED_RECORDS_LEVEL,
    operations.ReleaseWithError: DOUBT_DETAILS_LEVEL,
    operations.MarkAttempt: DOUBT_DETAILS_LEVEL,
    operations.ResolveWithNewIdempotencyKey: DOUBT_DETAILS_LEVEL,
    operations.SetVerification: DOUBT_DETAILS_LEVEL,
    operations.ImportRecords: DOUBT_DETAILS_LEVEL,
    operations.MarkWithNote: PAYMENTS_LEVEL,
    operations.ReopenSession: CLUSTER_ID_LEVEL,
    operations.ReopenWithSilence: STRAY_CLIENTS_LEVEL,
    operations.ResolveIfUnchanged: GUARDED_RESOLVE_LEVEL,
}
"""The minimum format level of each operation type that was added after level 1."""


@dataclass(frozen=True, slots=True)
class FormatLevelRange:
    """The inclusive range of format levels that a node supports.

    `held` is true if the configuration caps `highest`.
    """

    lowest: int = LOWEST_LEVEL
    highest: int = HIGHEST_LEVEL
    held: bool = False

    def explain_unsupported(self, level: int) -> str | None:
        """Return why a format level is unsupported, as a phrase to follow a file's name, or None if it is supported."""
        if self.lowest <= level <= self.highest:
            return None
        if level > self.highest and self.held:
            return (
                f"has format level {level}, but format_level_max limits this node to {self.highest}; a cluster's level "
                "cannot be lowered: remove format_level_max"
            )
        if level > self.highest:
            return (
                f"has format level {level}, but this version of holdfast supports levels up to {self.highest}; start "
                "the newer version that wrote it"
            )
        return (
            f"has format level {level}, but this version of holdfast supports levels from {self.lowest} on; upgrade one "
            "version at a time, and let each take a snapshot"
        )


SUPPORTED_LEVELS: Final = FormatLevelRange()


def required_level(operation: Operation) -> int:
    """Return the minimum format level that supports an operation."""
    if type(operation) is Acquire and (attempt := operation.terms.attempt) is not None:
        if attempt.payment or attempt.reopen:
            return PAYMENTS_LEVEL
        return DOUBT_DETAILS_LEVEL if attempt.is_extended else ATTEMPTS_LEVEL
    if type(operation) is ImportRecords and any(
        each.doubt is not None and each.doubt.is_of_payment for each in operation.records
    ):
        return PAYMENTS_LEVEL
    return OPERATION_LEVELS.get(type(operation), LOWEST_LEVEL)
