"""A Raft engine on unmodified pysyncobj, as the baseline for Holdfast's corrections on the same seeds.

For a fair comparison, all Raft logic is the library's own: elections, replication, the commit rule, the order of writes and
sends, and the journal with its format. `Replica` uses the library as its manual describes. Only the environment is simulated:

* Network: connections deliver in order and once, and end when superseded. The library's own sockets promise less (D4).
* Disk: the journal writes to two files that are never synced, like its memory-mapped one (D5). The operating system writes them
  back periodically and in order, so a power loss drops the latest writes and tears none.
* Time and randomness: both are simulated. A tick runs after each received message, or after the library's own tick period.
* Application: the product's node, which gives the leader its batches and applies committed entries.

Every choice favours the library. It never compacts its log (D1, D8, D10, D11), and no callback or method raises (D12, D13).
Commands are queued just before it takes them, so none is forwarded (D15, D35). An isolated leader steps down after an election
timeout instead of 30 seconds (D20), and the boot number is kept where no fault reaches it. docs/internals/engine.md describes
these numbered deviations from Raft.

The invariants on disks and acknowledgements need the product's kernel and journal. This cluster has neither, so only its client
history and the equality of its replicas' states are checked.
"""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, cast
from unittest import mock

from pysyncobj import SyncObj, SyncObjConf, journal, replicated, syncobj
from pysyncobj.pickle import dumps, loads
from pysyncobj.transport import Transport

from holdfast_coordinator.raft.core.pysyncobj_adapter import (
    COMPACTION_DISABLED_THRESHOLD as NO_COMPACTION,
)
from holdfast_coordinator.raft.core.pysyncobj_adapter import Peer
from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.membership.peers import HandshakeVerdict, PeerRegistry
from holdfast_coordinator.raft.storage.disk import TEMPORARY_SUFFIX, read_file
from holdfast_jepsen.sim.node import disk_faults
from holdfast_jepsen.sim.node.engine import MessageEngine
from holdfast_jepsen.sim.node.server import DATA_DIR, NodeSettings, Server
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.world import Entry, cancel
from holdfast_jepsen.units import SECOND

if TYPE_CHECKING:
    from collections.abc import Iterator

    from holdfast_coordinator.raft.ports import Host, RaftStatus
    from holdfast_coordinator.raft.storage.disk import Directory
    from holdfast_jepsen.doubles.memory_disk import Effect
    from holdfast_jepsen.rng import Rng

MESSAGE_KIND: Final = "pysyncobj"
"""The network message kind of pysyncobj. The network duplicates and re-encodes only the product's kind, `raft`."""
TICK_PERIOD_NS: Final = SECOND // 20
"""pysyncobj's `autoTickPeriod`: the longest time that its thread waits for a message."""
WRITEBACK_INTERVAL_NS: Final = 30 * SECOND
"""The maximum age of dirty pages on Linux (`vm.dirty_expire_centisecs`). The pace does not scale it."""


class StockEngine(MessageEngine):
    """A Raft engine that runs a Holdfast node on the unmodified pysyncobj library, as a baseline for Holdfast's own engine."""

    def __init__(self, server: Server, host: Host) -> None:
        super().__init__(server, host)
        self._replica: Replica | None = None
        self._wire = SimulatedTransport(server)
        self._is_scheduled = False
        self._timer: Entry | None = None
        self._published: tuple[str | None, int] | None = None
        self._writeback_at = server.world.now + WRITEBACK_INTERVAL_NS
        places = {name: place for place, name in enumerate(sorted((server.name, *server.peers)))}
        self._nodes = {name: Peer(name, place) for name, place in places.items()}

    @property
    def boot_number(self) -> int:
        """Return how often the node has started. The simulator keeps this count in memory, where disk faults cannot affect it."""
        return self.server.start_count

    @property
    def is_leader(self) -> bool:
        """Return whether this node is running and considers itself the leader."""
        return self._replica is not None and self.failure is None and self._replica._isLeader()

    @property
    def status(self) -> RaftStatus:
        """Return pysyncobj's term and log indexes."""
        status = SimpleNamespace(**vars(super().status))
        if (replica := self._replica) is not None:
            status.term = replica.raftCurrentTerm
            status.last_index = replica._SyncObj__raftLog[-1][1]
            status.commit_index = replica.raftCommitIndex
            status.applied_index = replica.raftLastApplied
        return status

    async def start(self) -> None:
        """Start pysyncobj on the journal that is on the disk."""
        server = self.server
        files = server.disk.open_directory(DATA_DIR)
        self.failed = asyncio.get_running_loop().create_future()
        self._resources.network = transport = cast("Any", self._create_transport(None, self))
        await transport.start(("", 0))  # the simulated network ignores the address to listen on
        self._resources.registry = PermissivePeerRegistry(
            files, node=server.name, directory="", members=self._nodes
        )
        self._bind_library_globals()
        try:
            self._replica = Replica(
                self,
                self._nodes[server.name],
                [self._nodes[name] for name in sorted(server.peers)],
                conf=build_configuration(server.settings, SimulatedPath(files, "journal")),
                transport=self._wire,
            )
        except Exception as error:  # noqa: BLE001 - the journal may be unreadable (D9)
            self.fail(error)
        self.request_round()

    def transfer_leadership(self) -> None:
        """Ask pysyncobj to transfer leadership to another node."""
        if self._replica is not None:
            self._call_library(self._replica.transferLeadership)

    # Network events.

    def on_connected(self, peer: str) -> None:
        """Report a new connection to pysyncobj and to the node."""
        self._notify_library(self._wire._onNodeConnected, peer)
        self._call_library(self._host.on_peer_connected, peer)

    def on_disconnected(self, peer: str) -> None:
        """Report a closed connection to pysyncobj."""
        self._notify_library(self._wire._onNodeDisconnected, peer)

    def on_messages(self, peer: str, messages: list[Any]) -> None:
        """Pass a peer's Raft message to pysyncobj. Each delivery has exactly one."""
        self._notify_library(self._wire._onMessageReceived, peer, *messages)

    def on_payloads(self, peer: str, payloads: list[bytes]) -> None:
        """Pass a peer's application payload to the node. Each delivery has exactly one."""
        self._call_library(self._host.on_message, peer, *payloads)

    def _notify_library(self, handler: Any, peer: str, *args: Any) -> None:
        if self.failure is None:
            self._call_library(handler, self._nodes[peer], *args)
            self.request_round()

    # Calls between pysyncobj and the node.

    def next_batch(self) -> bytes | None:
        """Return the node's next batch of operations, encoded as the payload of a log entry.

        Return None if the node has nothing to propose, is not the leader, or has too many uncommitted entries.
        """
        self._publish_leader_change()
        uncommitted = self.status.last_index - self.status.commit_index
        if not self.is_leader or uncommitted >= self.server.settings.uncommitted_max:
            return None
        return self._host.next_entry_payload(self.term)

    def apply(self, term: int, payload: bytes) -> None:
        """Apply the next committed entry to the node."""
        self._host.apply(self.applied_index + 1, term, payload)

    def request_round(self) -> None:
        """Schedule a tick of pysyncobj, unless one is already scheduled."""
        if not self._is_scheduled and self.server.actor is not None:
            self._is_scheduled = True
            self.server.world.after(0, self._tick, actor=self.server.actor)

    def _tick(self) -> None:
        self._is_scheduled = False
        if self._replica is None or self.failure is not None:
            return
        self._call_library(self._replica.doTick, 0)
        if self.server.world.now >= self._writeback_at:
            self._writeback_at += WRITEBACK_INTERVAL_NS
            self.server.disk.persist_or_drop_changes()
        if self._timer is not None:
            cancel(self._timer)
        world = self.server.world
        self._timer = world.after(
            TICK_PERIOD_NS * world.pace, self.request_round, actor=self.server.actor
        )

    def _call_library(self, call: Any, *args: Any) -> None:
        """Call into pysyncobj. Stop the node on a disk error; log any other exception and continue, as pysyncobj's thread does."""
        self._bind_library_globals()
        try:
            call(*args)
            self._publish_leader_change()
        except (EngineFailure, OSError) as error:
            self.fail(error)
        except Exception as error:  # noqa: BLE001 - pysyncobj's own thread catches everything
            self.server.world.note(f"{self.server.name} goes on after {error!r}")

    def fail(self, error: Exception) -> None:
        """Stop the node without reporting a violation, because this pysyncobj baseline is judged only by what clients observe.

        A failure without a disk error means that data was lost, so the disk is marked as damaged for the operator to replace.
        """
        self.server.is_damaged = self.server.is_damaged or not self.server.has_disk_error
        super().fail(error)

    def _bind_library_globals(self) -> None:
        """Point pysyncobj's module-level clock and random source, which all simulated nodes share, at this node's."""
        syncobj.monotonicTime, syncobj.random = self.server.clock_seconds, self.server.rng

    def _publish_leader_change(self) -> None:
        if self._replica is None:
            return
        leader = self._replica._getLeader()
        state = None if leader is None else leader.id, self.term
        if state != self._published:
            self._published = state
            self._host.on_leader_change(*state)


class Replica(SyncObj):  # type: ignore[misc]  # pysyncobj ships no types
    """A pysyncobj application as a user would write it: a class with one replicated method."""

    def __init__(self, engine: StockEngine, *args: Any, **options: Any) -> None:
        self._engine = engine
        super().__init__(*args, **options)

    @replicated  # type: ignore[untyped-decorator]
    def apply(self, term: int, payload: bytes) -> None:
        """Replicate a payload, and apply it to each node once it is committed."""
        self._engine.apply(term, payload)

    def _checkCommandsToApply(self) -> None:
        """Submit the node's pending batches of operations for replication, each just before pysyncobj drains its command queue."""
        while (payload := self._engine.next_batch()) is not None:
            self.apply(self.raftCurrentTerm, payload)
            super()._checkCommandsToApply()


class SimulatedTransport(Transport):  # type: ignore[misc]  # pysyncobj ships no types
    """A pysyncobj transport that sends each message immediately on the simulated network."""

    def __init__(self, server: Server) -> None:
        super().__init__(None, None, [])
        self._server = server

    def send(self, node: Peer, message: dict[str, Any]) -> bool:
        """Send a message, and return False if the peer is not connected. An injected crash may come before or after the send."""
        server = self._server
        server.pass_crash_point("before send")
        is_sent = server.network.send(server.name, node.id, MESSAGE_KIND, [message])
        server.pass_crash_point("after send")
        return is_sent


class PermissivePeerRegistry(PeerRegistry):
    """A peer registry that accepts any peer by its name, because pysyncobj cannot tell whether a peer's disk was replaced.

    This is deviation D37 in docs/internals/engine.md.
    """

    knows_all_voter_directories = True

    def check_peer(self, *_: object) -> HandshakeVerdict:
        """Accept the peer unconditionally."""
        return HandshakeVerdict()

    def on_peer_accepted(self, *_: object) -> None:
        """Do nothing, because this registry stores no peer identities."""


def build_configuration(settings: NodeSettings, place: SimulatedPath) -> Any:
    """Return a pysyncobj configuration with Holdfast's values for the options that both have, and defaults for the rest."""
    shortest, longest = settings.election_s
    return SyncObjConf(
        autoTick=False,
        journalFile=place,
        appendEntriesUseBatch=False,
        appendEntriesPeriod=settings.heartbeat_s,
        raftMinTimeout=shortest,
        raftMaxTimeout=longest,
        leaderFallbackTimeout=longest,
        connectionTimeout=longest,
        logCompactionMinEntries=NO_COMPACTION,
        logCompactionMinTime=NO_COMPACTION,
    )


# The files of pysyncobj's journal.


@dataclass(frozen=True, slots=True)
class SimulatedPath:
    """A path on the simulated disk. It supports only `+ suffix`, which is all that pysyncobj does with a path."""

    files: Directory
    name: str

    def __add__(self, ending: str) -> SimulatedPath:
        return replace(self, name=self.name + ending)


class MappedFile:
    """A replacement for `pysyncobj.journal.ResizableFile` that writes to the simulated page cache and never syncs."""

    def __init__(self, place: SimulatedPath, defaultContent: bytes) -> None:
        is_new = place.name not in place.files.list_files()
        self._file = (place.files.create if is_new else place.files.open)(place.name)
        if is_new:
            self._file.write(0, defaultContent)
        self._file.preallocate(1024)

    def write(self, offset: int, values: bytes) -> None:
        """Write bytes at an offset, and grow the file if necessary."""
        end = offset + len(values)
        if end > self._file.size():
            self._file.preallocate(max(2 * self._file.size(), end))
        self._file.write(offset, values)

    def read(self, offset: int, size: int) -> bytes:
        """Return `size` bytes from an offset."""
        return self._file.read(offset, size)


class MetaFile:
    """A replacement for `pysyncobj.journal.MetaStorer`, which stores the term, vote and commit index without a sync."""

    def __init__(self, place: SimulatedPath) -> None:
        self._place = place

    def getMeta(self) -> Any:
        """Return the stored metadata, or an empty dictionary if the file is missing or unreadable."""
        try:
            return loads(read_file(self._place.files, self._place.name))
        except Exception:  # noqa: BLE001 - pysyncobj also starts afresh after any error (D6)
            return {}

    def storeMeta(self, meta: Any) -> None:
        """Write the metadata to a temporary file, and rename it into place."""
        files, name = self._place.files, self._place.name
        files.create(name + TEMPORARY_SUFFIX).write(0, dumps(meta))
        files.rename(name + TEMPORARY_SUFFIX, name)


def draw_surviving_prefix(unsynced: list[Effect], rng: Rng) -> list[Effect]:
    """Return a random prefix of the unsynced writes as those that survive a power loss. Replaces `disk_faults.survivors`."""
    return unsynced[: rng.below(len(unsynced) + 1)]


class NoPoller:
    """A pysyncobj poller that does nothing, because the simulated network pushes messages to the engine."""

    def poll(self, _timeout: float) -> None:
        """Return immediately."""


@contextlib.contextmanager
def _patch_pysyncobj() -> Iterator[None]:
    """Replace pysyncobj's files, poller, clock and random source with simulated ones, for the duration of the context.

    `StockEngine` points the clock and the random source at those of the node that is running.
    """
    with (
        mock.patch.object(disk_faults, "survivors", draw_surviving_prefix),
        mock.patch.multiple(journal, ResizableFile=MappedFile, MetaStorer=MetaFile),
        mock.patch.multiple(
            syncobj,
            createPoller=lambda _kind: NoPoller(),
            PIPE_NOTIFIER_ENABLED=False,
            monotonicTime=None,
            random=None,
        ),
    ):
        yield


def stock_run_options(**more: Any) -> RunOptions:
    """Return the options for a simulation whose nodes use unmodified pysyncobj. `more` sets other fields of `RunOptions`."""
    return RunOptions(
        outage_share=0.0,
        # pysyncobj cannot resume an entry, so a node must never pause in the middle of one.
        settings=lambda settings: replace(settings, engine_class=StockEngine, steps_per_turn=2**30),
        around=_patch_pysyncobj,
        # No membership changes: pysyncobj lets a new node vote at once, and these nodes have a fixed peer list.
        membership_share=0.0,
        limit_change_share=0.0,
        **more,
    )
