"""An application stub for Raft engine tests, which records applied entries and proposes queued payloads."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Generator
from dataclasses import dataclass, field

import msgpack


@dataclass
class RecordingHost:
    """A Raft host that proposes the payloads in `queue` in order, and records every call from the engine.

    `awaited_at` names the nodes whose clients are waiting for the applied entries.
    """

    queue: deque[bytes] = field(default_factory=deque)
    applied: list[tuple[int, int, bytes]] = field(default_factory=list)
    messages: list[tuple[str, bytes]] = field(default_factory=list)
    connected: list[str] = field(default_factory=list)
    leaders: list[tuple[str | None, int]] = field(default_factory=list)
    asked_in_terms: list[int] = field(default_factory=list)
    awaited_at: tuple[str, ...] = ()
    has_waiting_callers: bool = False

    def next_entry_payload(self, term: int) -> bytes | None:
        self.asked_in_terms.append(term)
        return self.queue.popleft() if self.queue else None

    def apply(self, index: int, term: int, payload: bytes) -> Collection[str]:
        self.applied.append((index, term, payload))
        return self.awaited_at

    def load_snapshot(self, index: int, term: int, payload: bytes) -> Generator[None]:
        """Restore the applied payloads from a snapshot, which is their msgpack-encoded list."""
        yield
        self.applied[:] = [(0, 0, each) for each in msgpack.unpackb(payload)]

    def on_message(self, peer: str, payload: bytes) -> None:
        self.messages.append((peer, payload))

    def on_peer_connected(self, peer: str) -> None:
        self.connected.append(peer)

    def on_leader_change(self, leader: str | None, term: int) -> None:
        self.leaders.append((leader, term))

    @property
    def payloads(self) -> list[bytes]:
        """Return the applied payloads in order."""
        return [payload for _, _, payload in self.applied]
