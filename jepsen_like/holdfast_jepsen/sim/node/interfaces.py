"""What parts of the simulator see of each other where each needs the other: the engine of a node, and the machine that it runs on.

Rule: an engine knows its machine (`Server`). The machine and the invariants know any engine that has this: one that is driven by
virtual time, the product's own, or the unchanged pysyncobj.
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
    """Of one life of a node, beside what the node itself asks of it (`raft.ports.EnginePort`)."""

    process_class: ClassVar[type[Actor]]
    network_class: ClassVar[type[Network]]
    """Of the event loop that it runs on, and of what connects it."""
    failure: EngineFailure | None

    def __init__(self, server: Any, host: Host) -> None: ...

    @property
    def kernel(self) -> Kernel | None: ...

    @property
    def journal(self) -> Journal | None: ...

    @property
    def store(self) -> SnapshotStore | None: ...

    @property
    def book(self) -> PeerRegistry | None: ...

    @property
    def is_leader(self) -> bool: ...

    @property
    def term(self) -> int: ...

    @property
    def applied_index(self) -> int: ...

    def request_round(self) -> None: ...

    def fail(self, error: Exception) -> None:
        """The node stops, and this is why."""

    def hand_over(self) -> None:
        """If this node leads, another is to lead."""

    def admit(self, name: str, directory: str) -> None:
        """An operator wants a node to belong with the disk that it has come with."""

    def begin_snapshot(self) -> None:
        """Of everything applied so far, and cut the log to it, if this node takes snapshots at all."""

    async def backup(self, wanted: int) -> tuple[int, bytes] | None:
        """A snapshot that has entry `wanted`: up to where it goes, and its content. None: there is none."""


class ListeningPort(Protocol):
    """A machine's HTTP port on simulated TCP, as the machine sees it."""

    def open(self) -> None:
        """Start serving in the process that has just started."""

    def close(self, *, silently: bool) -> None:
        """Close the sockets of the dead process. With `silently`, the machine has lost power."""

    def watch_sync(self, begin: int, end: int) -> None:
        """Let the stall watchdog sample a sync that blocks the process between these times."""


class Machine(Protocol):
    """As the invariants see it."""

    name: str
    world: World
    actor: Actor | None
    disturbed_at: int

    @property
    def engine(self) -> Engine | None: ...

    def pass_point(self, point: str) -> None:
        """It comes past one of the named points."""
