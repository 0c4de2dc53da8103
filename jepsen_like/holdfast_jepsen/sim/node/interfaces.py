"""Protocols that keep the simulated machine, its engine, its HTTP port and the invariant checker free of import cycles.

An engine depends on its `Server`. The server and the checker depend only on `Engine`, which `SimulatedEngine` implements.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar, Protocol

if TYPE_CHECKING:
    from holdfast_coordinator.raft.core.kernel import Kernel
    from holdfast_coordinator.raft.errors import EngineFailure
    from holdfast_coordinator.raft.membership.peers import PeerRegistry
    from holdfast_coordinator.raft.ports import Host
    from holdfast_coordinator.raft.snapshot.snapshots import SnapshotStore
    from holdfast_coordinator.raft.storage.journal import Journal
    from holdfast_jepsen.sim.net.messages import Network
    from holdfast_jepsen.sim.world import Actor, World


class Engine(Protocol):
    """What the simulator needs from a node's Raft engine, in addition to the node's own `raft.ports.EnginePort`."""

    network_class: ClassVar[type[Network]]
    """The network class that connects engines of this kind."""
    failure: EngineFailure | None

    def __init__(self, server: Any, host: Host) -> None: ...

    @property
    def kernel(self) -> Kernel | None:
        """Return the product's Raft state machine (elections and replication), or None if the engine is not running one."""

    @property
    def journal(self) -> Journal | None:
        """Return the product's on-disk Raft log, or None if the engine has none open."""

    @property
    def store(self) -> SnapshotStore | None:
        """Return the snapshot store, or None if the engine has none open."""

    @property
    def peer_registry(self) -> PeerRegistry | None:
        """Return the node's record of which data directory id each peer has, or None before the engine has started."""

    @property
    def is_leader(self) -> bool:
        """Return whether this node considers itself the leader."""

    @property
    def term(self) -> int:
        """Return the node's current Raft term."""

    @property
    def applied_index(self) -> int:
        """Return the index of the last applied log entry."""

    def request_round(self) -> None:
        """Schedule one pass of the engine's main loop, which ticks Raft, syncs the log to disk and sends pending messages."""

    def fail(self, error: Exception) -> None:
        """Stop the node because of `error`."""

    def transfer_leadership(self) -> None:
        """Transfer leadership to another node, if this node is the leader."""

    def admit(self, name: str) -> None:
        """Admit node `name` with its new data directory, as an operator does after a disk replacement."""

    def begin_snapshot(self) -> None:
        """Start a snapshot of the applied state and compact the log, if compaction is enabled."""

    async def backup(self) -> tuple[int, bytes] | None:
        """Return the last index and the payload of a backup snapshot, or None if the engine refuses the backup."""


class ListeningPort(Protocol):
    """The interface through which a simulated machine starts and stops its HTTP server on simulated TCP."""

    def open(self) -> None:
        """Start serving HTTP in the machine's newly started node process."""

    def close(self, *, silently: bool) -> None:
        """Close the sockets of a node process that has died. With `silently`, clients are not notified, as after a power loss."""

    def watch_sync(self, begin: int, end: int) -> None:
        """Tell the node's stall watchdog that a disk sync blocks the event loop from time `begin` to time `end`."""


class Machine(Protocol):
    """A simulated machine, as the invariant checker sees it."""

    name: str
    world: World
    actor: Actor | None
    disturbed_at: int

    @property
    def engine(self) -> Engine | None:
        """Return the engine of the running process, or None."""

    def pass_crash_point(self, point: str) -> None:
        """Report that the node has reached the code location `point`, where an injected fault may crash or stall it."""
