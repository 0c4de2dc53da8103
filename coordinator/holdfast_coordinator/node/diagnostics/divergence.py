"""Notices a replica whose lock table has gone wrong, by comparing digests with the peers at the same log entries.

A snapshot stores whatever is in memory, so a restart does not undo a wrong state. The digest takes constant time: it covers the
table's counts, the hash chain of all events and the checksum of all stored records. A wrong field of a hold shows once it has
changed one of those. A difference is only reported, because two nodes cannot tell which of them is right.
"""

from __future__ import annotations

import zlib
from typing import TYPE_CHECKING, Final

import structlog

from holdfast.table.formats.packing import pack

if TYPE_CHECKING:
    from holdfast.table.state import State

log = structlog.get_logger("holdfast.node")

ENTRIES_PER_DIGEST: Final = 64
REPORT_INTERVAL_MS: Final = 5_000
"""The cluster time between two digests that are sent. Each message wakes the peers, which costs lock cycles."""

DIGESTS_MAX: Final = 1_024
"""The number of digests that are kept for peers that lag."""


def compute_digest(state: State) -> int:
    """Return a summary of the state that is equal on all replicas. Different releases compare it, so it must not change."""
    history, events = state.history, state.event_log
    tables = (
        state.sessions,
        state.holds,
        state.occupants,
        state.waiters,
        state.closures,
        state.checkpoints,
    )
    counts = [
        len(each) for each in (*tables, history.previous, history.endings, history.ended_sessions)
    ]
    numbers = [state.cluster_time_ms, state.last_token, state.records.checksum, state.redis.size]
    return zlib.crc32(pack([counts, numbers, events.head, events.open]))


class DivergenceCheck:
    """The recent digests of this node's lock table.

    Attributes:
        reported: The log index and the value of the digest to send to the peers, or None.
        differing_peers: The peers whose last comparable digest was different.
    """

    def __init__(self) -> None:
        self.reported: tuple[int, int] | None = None
        self.differing_peers: set[str] = set()
        self._digests: dict[int, int] = {}
        self._report_at_ms = 0

    def record(self, index: int, state: State) -> None:
        """Keep the digest of the state after log entry `index`, a multiple of `ENTRIES_PER_DIGEST`."""
        self._digests[index] = digest = compute_digest(state)
        if len(self._digests) > DIGESTS_MAX:
            del self._digests[next(iter(self._digests))]
        if state.cluster_time_ms >= self._report_at_ms:
            self.reported, self._report_at_ms = (
                (index, digest),
                state.cluster_time_ms + REPORT_INTERVAL_MS,
            )

    def compare(self, peer: str, index: int, digest: int) -> None:
        """Compare a peer's digest with this node's, if it has one of that entry, and log a new difference."""
        own = self._digests.get(index)
        if own == digest:
            self.differing_peers.discard(peer)
        elif own is not None and peer not in self.differing_peers:
            self.differing_peers.add(peer)
            log.error("replicas_differ", peer=peer, index=index)
