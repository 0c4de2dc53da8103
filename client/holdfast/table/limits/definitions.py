"""The capacity limits and quotas of the lock table.

Limits affect outcomes, so all replicas must use the same values. Below format level 7, nodes compare their digests; from then on
the limits are part of the state (`limit_rules.py`).
"""

from __future__ import annotations

import dataclasses
import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from holdfast import wire

ELAPSED_MS_MAX: Final = 500
"""The most that one entry can advance cluster time, so that a stalled leader or corrupt timestamp cannot expire leases early."""

INCARNATION_BITS: Final = 40
"""The width of the counter in a token, which is incarnation x 2^40 + counter.

This allows a million grants per second for twelve days, or 350 per second for a century.
"""

INCARNATION_TOKENS_MAX: Final = (1 << INCARNATION_BITS) - 1
"""The largest token counter. Higher tokens are reserved for the incarnation that follows a restore."""

KEY_CHARS_WITHIN_BYTE_LIMIT: Final = wire.KEY_BYTES_MAX // 4
"""The key length in characters that always fits the UTF-8 byte limit, so that shorter keys need no encoding to be checked."""

KEYS_PER_ACQUIRE_CEILING: Final = wire.KEYS_PER_ACQUIRE_CEILING
"""The highest `keys_per_acquire_max` that a cluster accepts, so that every acquire fits into a log entry."""

NODE_CHARS_MAX: Final = 64
"""The maximum length of a node name, as in the configuration."""

ORIGINS_MAX: Final = 1_024
"""The maximum number of sending nodes tracked, which keeps a corrupt log from growing the table."""

EVENT_BLOCK_RECORDS: Final = 256
"""Events per block of the event log: enough to amortize hashing, few enough to decode at once."""

EVENT_BLOCK_KEYS: Final = 1_024
"""The number of keys at which an event log block is sealed early, since keys dominate its size."""

REPORTED_HOLDERS_MAX: Final = 100
"""The maximum number of holders listed in a refusal. A session may store ten thousand refusals."""

REPORTED_CYCLE_EDGES_MAX: Final = 100
"""The maximum number of cycle edges listed in a deadlock refusal, which is stored."""

DEADLOCK_STEPS_MAX: Final = 10_000
"""The maximum number of steps in a deadlock search. Beyond it, the request is queued until it times out."""


@dataclass(frozen=True, slots=True)
class Quota:
    """Usage limits for one tenant, identified by exactly one of key `prefix` and `owner`.

    None means unlimited. Waiters are granted without a second check, so they can exceed `holds`.
    """

    prefix: str | None = None
    owner: str | None = None
    sessions: int | None = None
    """Maximum number of open sessions with this owner."""
    holds: int | None = None
    """Maximum number of held keys. A hold of three matching keys counts three times."""
    waiters: int | None = None
    """Maximum number of keys waited for. A request for three matching keys counts three times."""

    @property
    def name(self) -> str:
        """The label of this quota in refusals: its prefix or its owner."""
        return self.prefix if self.prefix is not None else f"owner {self.owner}"


@dataclass(frozen=True, slots=True)
class Limits:
    """Capacity limits of the lock table. Exceeding one gives `limit_reached`, or `bad_request` for a value out of range."""

    ttl_ms_min: int = wire.TTL_MS_MIN
    """Shortest allowed TTL.

    Below it, a brief disk or network delay would expire the lease.
    """
    ttl_ms_max: int = wire.TTL_MS_MAX
    """Longest allowed TTL, and so the longest that a crashed holder can block its keys."""
    wait_ms_max: int = wire.WAIT_MS_MAX
    """Longest wait of one request. To wait longer, a client repeats it with the same id."""
    keys_per_acquire_max: int = wire.KEYS_PER_ACQUIRE_MAX
    """Maximum keys in one acquire request.

    This bounds the work of one operation.
    """
    sessions_max: int = 200_000
    """Maximum open sessions. Each needs about 0.5 KiB."""
    keys_held_max: int = 1_000_000
    """Maximum keys that are held or waited for, except those of the Redis port. Each needs less than 1 KiB."""
    waiters_max: int = 100_000
    """Maximum waiting requests over all keys. Over plain HTTP, each keeps a connection open."""
    waiters_per_key_max: int = 10_000
    """Maximum waiting requests per key.

    Further requests are refused, since a longer queue would hide an outage.
    """
    request_ids_per_session_max: int = 10_000
    """Maximum outcomes that a session retains for retries.

    Clients that acknowledge with `settled` need only a few.
    """
    previous_max: int = 200_000
    """Maximum keys whose previous hold is retained, besides unclean ends.

    Evicted ones are below `previous_horizon`.
    """
    endings_max: int = 200_000
    """Maximum ended holds retained, so that a retried release gets the original response."""
    ended_sessions_max: int = 200_000
    """Maximum ended session ids retained.

    A late request with such an id gets `session_expired`, and the id is not reused.
    """
    done_max: int = 50_000_000
    """Maximum done records plus running or in-doubt `once` attempts. Further ones are refused; none is evicted."""
    done_bytes_max: int = 16 * 1024**3
    """Maximum total size of stored results, in UTF-8 bytes. A running `once` attempt reserves 4,096 bytes."""
    checkpoints_max: int = 100_000
    """Maximum keys with a checkpoint. Checkpoints of failed holds are evicted to make room."""
    checkpoint_bytes_max: int = 64 * 1024 * 1024
    """Maximum total size of checkpoints, in UTF-8 bytes."""
    trail_blocks_max: int = 256
    """Maximum 256-event blocks in the event log. The default keeps about 65,000 events, or fewer with long keys."""
    trail_bytes_max: int = 32 * 1024 * 1024
    """Maximum size of the event log in bytes. The oldest blocks are dropped."""
    redis_keys_max: int = 1_000_000
    """Maximum keys of the Redis port. Each needs under 700 bytes if its name and value are short."""
    redis_bytes_max: int = 256 * 1024 * 1024
    """Maximum total size of the names and values of the Redis port's keys."""
    quotas: tuple[Quota, ...] = ()
    """Per-tenant quotas, checked in order. A refusal names the first exhausted quota."""
    in_doubt_max: int = 1_000_000
    """Maximum keys in doubt, pending or delayed, in memory. At the limit, new attempts and `on_unclean` locks are refused.
    Kept arguments may take 256 bytes times this number.

    They may always take 1 MiB. At that limit, only calls that keep arguments are refused. The reported usage is the higher of
    the two.
    """
    unclean_max: int = 10_000_000
    """Maximum keys whose unresolved unclean end is retained, on disk. At the limit, the oldest is dropped."""


LIMIT_NAMES: Final = tuple(
    each.name for each in dataclasses.fields(Limits) if each.name != "quotas"
)
"""The names of the numeric limits."""

FORMER_DEFAULTS: Final[Mapping[str, int]] = {
    "done_max": 100_000,
    "done_bytes_max": 64 * 1024 * 1024,
}
"""The defaults for a table that keeps its done records in memory: below format level 7, and in `memory://`."""


LIMITS_ADDED_LATER: Final[frozenset[str]] = frozenset(
    {"redis_keys_max", "redis_bytes_max", "in_doubt_max", "unclean_max"}
)
"""The names of limits that older versions do not have.

Such a limit enters the digest only if it differs from its default, so adjacent versions agree unless it is set.
"""


def with_former_defaults(limits: Limits, names: Iterable[str] = FORMER_DEFAULTS) -> Limits:
    """Return `limits` with the given names lowered to their `FORMER_DEFAULTS`."""
    values: dict[str, Any] = {
        name: min(getattr(limits, name), FORMER_DEFAULTS[name]) for name in names
    }
    return dataclasses.replace(limits, **values)


def hash_limits(limits: Limits) -> bytes:
    """Return a version-independent hash of the limits. Nodes with different hashes refuse to connect to each other."""
    defaults = dataclasses.asdict(Limits())
    values = dataclasses.asdict(limits)
    hashed = {
        name: value
        for name, value in values.items()
        if name not in LIMITS_ADDED_LATER or value != defaults[name]
    }
    return hashlib.blake2b(repr(sorted(hashed.items())).encode(), digest_size=16).digest()
