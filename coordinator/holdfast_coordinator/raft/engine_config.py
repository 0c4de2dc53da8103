"""Startup settings of one node's Raft engine, and their validation."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from holdfast_coordinator.config.certificates import CertificateFiles
from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.membership.configuration import Member
from holdfast_coordinator.raft.membership.limits_agreement import LimitsHost
from holdfast_coordinator.raft.snapshot.compaction import CompactionConfig
from holdfast_coordinator.raft.transport.frames import NAME_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path


@dataclass(frozen=True, slots=True)
class EngineConfig:
    """Startup settings of one node's Raft engine.

    Attributes:
        node: This node's name, at most 255 bytes.
        cluster: The cluster's name, at most 255 bytes.
        secret: The secret that all nodes share.
        secondary_secret: Another secret that peers may use during a rotation.
        members: Host and port of every node in cluster.yml, including this one. The log decides the actual membership.
        data_dir: Directory of the journal and the snapshots.
        heartbeat_ms: The leader's heartbeat interval; below a third of the minimum election timeout.
        election_ms: Minimum and maximum of the random election timeout.
        bootstrap: Whether a new data directory forms a new cluster with the other nodes, instead of waiting to be
            admitted. Ignored for a directory that was used before.
        limits: The state machine's initial limits, on which all nodes must agree, or None if it has none.
        max_entry_bytes: Maximum size of one payload of the host.
        max_uncommitted_entries: Number of uncommitted entries at which the leader pauses proposals.
        certificates: TLS files for peer connections, or None for no encryption. A certificate must name its node.
        compaction: Snapshot settings. With None the journal grows without limit, but a leader's snapshot is still
            installed.
        why_not_readable: Returns why the host cannot apply a stored payload, or None if it can. Any reason prevents the
            start.
        http: The client URL of each node.
        epoch: The revision number of cluster.yml.
        listen: Host and port on which this node listens for peers, or None for its address in `members`.
    """

    node: str
    cluster: str
    secret: bytes
    members: dict[str, tuple[str, int]]
    data_dir: Path
    heartbeat_ms: int = 100
    election_ms: tuple[int, int] = (400, 800)
    bootstrap: bool = False
    limits: LimitsHost | None = None
    max_entry_bytes: int = 512 * 1024
    max_uncommitted_entries: int = 1024
    certificates: CertificateFiles | None = None
    compaction: CompactionConfig | None = None
    why_not_readable: Callable[[bytes], str | None] | None = None
    http: Mapping[str, str] = field(default_factory=dict)
    epoch: int = 0
    secondary_secret: bytes | None = None
    listen: tuple[str, int] | None = None

    @property
    def configured_members(self) -> tuple[Member, ...]:
        """The nodes listed in cluster.yml, with their addresses."""
        return tuple(
            [Member(name, raft, self.http.get(name, "")) for name, raft in self.members.items()]
        )

    def validate(self) -> None:
        """Validate the names and timeouts, and raise `EngineFailure` if one is invalid."""
        shortest, longest = self.election_ms
        if self.node not in self.members:
            raise EngineFailure(
                f"node {self.node} is not among the members of {self.cluster}; check cluster.yml"
            )
        if not 0 < self.heartbeat_ms * 3 < shortest < longest:
            raise EngineFailure(
                f"heartbeat_ms ({self.heartbeat_ms}) must be below a third of the minimum election "
                f"timeout ({shortest} ms), which must be below the maximum ({longest} ms)"
            )
        for name in (self.cluster, *self.members):
            if not 0 < len(name.encode()) <= NAME_BYTES_MAX:
                raise EngineFailure(
                    f"node or cluster name {name!r} is empty or over {NAME_BYTES_MAX} bytes"
                )
