"""Protocols that keep the simulated machine, its engine, its HTTP port and the invariant checker free of import cycles.

An engine depends on its `Server`. The server and the checker depend only on `Engine`, which `MessageEngine`, `StreamEngine` and
`StockEngine` implement.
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

    process_class: ClassVar[type[Actor]]
    """The event loop class on which the engine runs."""
    network_class: ClassVar[type[Network]]
    """The network class that connects engines of this kind."""
    failure: EngineFailure | None

    def __init__(self, server: Any, host: Host) -> None: ...

    @property
    def kernel(self) -> Kernel | None:
        """Return the product's Raft kernel, or None if the engine has none running."""

    @property
    def journal(self) -> Journal | None:
        """Return the product's journal, or None if the engine has none open."""

    @property
    def store(self) -> SnapshotStore | None:
        """Return the snapshot store, or None if the engine has none open."""

    @property
    def peer_registry(self) -> PeerRegistry | None:
        """Return the registry of the peers' data directories, or None before the start."""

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
        """Schedule an engine round: a tick, a journal sync, and the sending of messages."""

    def fail(self, error: Exception) -> None:
        """Stop the node because of `error`."""

    def transfer_leadership(self) -> None:
        """Transfer leadership to another node, if this node is the leader."""

    def admit(self, name: str, directory: str) -> None:
        """Admit node `name` with its new data directory, as an operator does after a disk replacement."""

    def begin_snapshot(self) -> None:
        """Start a snapshot of the applied state and compact the log, if compaction is enabled."""

    async def backup(self, wanted: int) -> tuple[int, bytes] | None:
        """Return the last index and the payload of a snapshot that includes entry `wanted`, or None if there is none."""


class ListeningPort(Protocol):
    """A machine's HTTP port on simulated TCP, as the machine sees it."""

    def open(self) -> None:
        """Start serving in the process that has just started."""

    def close(self, *, silently: bool) -> None:
        """Close the sockets of the dead process. With `silently`, the machine has lost power."""

    def watch_sync(self, begin: int, end: int) -> None:
        """Let the stall watchdog sample a sync that blocks the process between these times."""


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
        """Report that the process has reached a named crash point."""
