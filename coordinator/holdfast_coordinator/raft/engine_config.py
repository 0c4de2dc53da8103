"""The settings with which the engine of one node starts, and their checks."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from holdfast_coordinator.config.certificates import (
    CertificateFiles,
)
from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.membership.configuration import Member
from holdfast_coordinator.raft.membership.peers import (
    DIGEST_BYTES,
)
from holdfast_coordinator.raft.snapshot.compaction import CompactionConfig
from holdfast_coordinator.raft.transport.frames import NAME_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path


@dataclass(frozen=True, slots=True)
class EngineConfig:
    """One node of one cluster.

    node, cluster: names, at most 255 bytes each. secret: shared by all nodes. members: name to
    (host, port) of every node in cluster.yml, this one included; http: the URLs for callers; epoch: of that file. The log says who
    belongs to the cluster. heartbeat_ms: a leader speaks at least this often;
    below a third of the shortest election time. election_ms: a follower that hears nothing starts an
    election after a random time between the two. bootstrap: a data directory that is new founds the cluster,
    together with those of all other nodes; without it the others must admit it (peers.py); of no meaning for
    a directory that was used before. limits_digest: nodes with another one refuse each other.
    max_entry_bytes: of one payload of the host.
    max_uncommitted_entries: the leader asks the host for no more while so many are on their way.
    certificates: the connections between nodes are TLS, and each must name its node; None: they are not encrypted.
    compaction: how snapshots are taken; None: never, the journal grows (snapshots of leaders are installed
    all the same). why_not_readable: says of a payload in the journal why the host could not apply it; then the
    node does not start. None: every payload is.
    """

    node: str
    cluster: str
    secret: bytes
    members: dict[str, tuple[str, int]]
    data_dir: Path
    heartbeat_ms: int = 100
    election_ms: tuple[int, int] = (400, 800)
    bootstrap: bool = False
    limits_digest: bytes = bytes(DIGEST_BYTES)
    max_entry_bytes: int = 512 * 1024
    max_uncommitted_entries: int = 1024
    certificates: CertificateFiles | None = None
    compaction: CompactionConfig | None = None
    why_not_readable: Callable[[bytes], str | None] | None = None
    http: Mapping[str, str] = field(default_factory=dict)
    epoch: int = 0

    @property
    def places(self) -> tuple[Member, ...]:
        """Where the nodes are, as cluster.yml says."""
        return tuple(
            [Member(name, raft, self.http.get(name, "")) for name, raft in self.members.items()]
        )

    def check(self) -> None:
        """Raises `EngineFailure` with a sentence."""
        shortest, longest = self.election_ms
        if self.node not in self.members:
            raise EngineFailure(f"node {self.node} is not among the members of {self.cluster}")
        if not 0 < self.heartbeat_ms * 3 < shortest < longest:
            raise EngineFailure(
                f"heartbeat_ms ({self.heartbeat_ms}) must be below a third of the shortest election "
                f"time, and election times must rise ({shortest} to {longest})"
            )
        for name in (self.cluster, *self.members):
            if not 0 < len(name.encode()) <= NAME_BYTES_MAX:
                raise EngineFailure(f"the name {name!r} is empty or over {NAME_BYTES_MAX} bytes")
