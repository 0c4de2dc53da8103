"""Every limit of the lock table, in one place, with its reason.

Rule: limits decide outcomes. Every node of a cluster must therefore run with the same values, or the replicas would differ. This
module knows numbers only.
"""

from __future__ import annotations

import dataclasses
import hashlib
from dataclasses import dataclass
from typing import Final

from holdfast import wire

ELAPSED_MS_MAX: Final = 500
"""The most that one entry may advance the cluster time: a leader that stalled, or a damaged stamp, ends no lease early."""

INCARNATION_BITS: Final = 40
"""Tokens are incarnation x 2^40 + counter: room for a million grants a second during twelve days, or 350 during a century."""

INCARNATION_TOKENS_MAX: Final = (1 << INCARNATION_BITS) - 1
"""The last counter of an incarnation. Never exceeded: a restore from an older backup continues in the next incarnation."""

KEY_CHARS_SURELY_SHORT: Final = wire.KEY_BYTES_MAX // 4
"""A key of at most so many characters cannot exceed its bytes in UTF-8 (four a character), so it need not be encoded."""

NODE_CHARS_MAX: Final = 64
"""Node names come from the configuration, which allows no more."""

ORIGINS_MAX: Final = 1_024
"""Nodes that have ever sent an operation. A cluster has a handful; the limit only keeps a damaged log from growing the table."""

TRAIL_BLOCK_RECORDS: Final = 256
"""Records that are packed and hashed together: large enough to cost little each, small enough to be read in one go."""

TRAIL_BLOCK_KEYS: Final = 1_024
"""A block is full with so many keys even if it has fewer records: keys are what can be large in it."""

HOLDERS_TOLD_MAX: Final = 100
"""Holders of a key in a refusal. Refusals are stored, and a session may have ten thousand of them."""

CIRCLE_TOLD_MAX: Final = 100
"""Steps of a circle in the refusal of the request that would close it; stored as well."""

FORCED_TOLD_MAX: Final = 1_000
"""Forced ends that are reported to a session. A client releases each reported hold, and so ends the report."""

DEADLOCK_STEPS_MAX: Final = 10_000
"""Tasks and waiters that the search for one circle visits. Beyond it the request waits until its `wait_ms` ends it."""


@dataclass(frozen=True, slots=True)
class Quota:
    """What one tenant may use: all requests whose keys begin with `prefix`, or whose owner is `owner` (exactly one of the two is
    set). None: no limit. Waiters are granted without another check, so they can exceed `holds`."""

    prefix: str | None = None
    owner: str | None = None
    sessions: int | None = None
    """Open sessions with this owner."""
    holds: int | None = None
    """Held keys: a hold of three keys under the prefix counts three times."""
    waiters: int | None = None
    """Waited-for keys, counted likewise."""

    @property
    def name(self) -> str:
        return self.prefix if self.prefix is not None else f"owner {self.owner}"


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits at which the lock table answers `limit_reached` (or `bad_request` for a single value out of range)."""

    ttl_ms_min: int = wire.TTL_MS_MIN
    """Shortest TTL. With less, one short delay of a disk or the network ends the lease. Tests use less."""
    ttl_ms_max: int = wire.TTL_MS_MAX
    """Longest TTL. A dead holder blocks its keys for this long at most."""
    wait_ms_max: int = wire.WAIT_MS_MAX
    """Longest wait of one request. To wait longer, a client repeats the request with the same request id."""
    keys_per_acquire_max: int = wire.KEYS_PER_ACQUIRE_MAX
    """Keys in one request. Limits the work of one operation."""
    sessions_max: int = 200_000
    """Open sessions. Each needs about 0.5 KiB."""
    keys_held_max: int = 1_000_000
    """Held keys, closed keys and keys that requests wait for, so that no grant can exceed it. Each needs less than 1 KiB."""
    waiters_max: int = 100_000
    """Waiting requests for all keys together. Each keeps a connection open."""
    waiters_per_key_max: int = 10_000
    """Waiting requests for one key. A longer queue would hide an outage, so further requests are refused at once."""
    request_ids_per_session_max: int = 10_000
    """Retained outcomes of a session. Clients that report `settled` (acknowledged up to) need only a few."""
    previous_max: int = 200_000
    """Keys whose previous hold is retained. The others lie at or below `previous_horizon`."""
    endings_max: int = 200_000
    """Retained tokens of ended holds, so that a repeated release gets the same response as the first one."""
    ended_sessions_max: int = 200_000
    """Retained ids of ended sessions, so that a late request gets `session_expired` and the id is not used again."""
    done_max: int = 100_000
    """Done records, and attempts of `once` that are running or in doubt. At the limit new ones are refused; none is dropped."""
    done_bytes_max: int = 64 * 1024 * 1024
    """All results of done records together, in UTF-8. A running attempt of `once` reserves 4,096 bytes."""
    checkpoints_max: int = 100_000
    """Keys with a checkpoint. Those of failed holds are evicted to make room."""
    checkpoint_bytes_max: int = 64 * 1024 * 1024
    """All checkpoints together, in UTF-8."""
    trail_blocks_max: int = 256
    """Blocks of 256 events in the event log: the last 65,000 events, or fewer with long keys."""
    trail_bytes_max: int = 32 * 1024 * 1024
    """All blocks of the event log together. The oldest blocks are dropped."""
    quotas: tuple[Quota, ...] = ()
    """Checked in this order; the first that is exhausted is named in the refusal."""


LATER: Final[frozenset[str]] = frozenset()
"""Limits that came after the first release. A version that does not know one acts as if it had its default, so it is in the
digest only where it has another value: nodes of adjacent versions agree unless it is set."""


def digest(limits: Limits) -> bytes:
    """Equal on nodes that make the same decisions for the same log, whatever their versions. Nodes with different digests refuse
    each other."""
    defaults = dataclasses.asdict(Limits())
    values = dataclasses.asdict(limits)
    told = {
        name: value
        for name, value in values.items()
        if name not in LATER or value != defaults[name]
    }
    return hashlib.blake2b(repr(sorted(told.items())).encode(), digest_size=16).digest()
