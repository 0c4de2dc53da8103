"""The same cluster on pysyncobj as it is shipped: what the shield is compared with, on the same seeds.

Rule: nobody shall be able to say that we made it fail. Everything of Raft is the library's own: elections, votes, appends,
acknowledgements, what counts as committed, the order in which it writes and sends, its journal and that journal's format.
`Replica` is a user's class, in the way of the library's manual. Ours is what it stands on:

* the network: its own messages over simulated connections that keep order, arrive once, and end with their successor, which is more
  than its own sockets promise (D4);
* the disk: two files in which its journal writes as into its mapped one. Like that one they are never synced (D5), but the
  operating system writes everything back after a while, and in order: a loss of power takes the last moments and tears nothing;
* the clock, the dice, and a tick whenever something has arrived, or after the period of its own thread;
* the application: the product's node, which gives the leader its batches and applies what is committed.

Where there was a choice it is the kinder one. It never compacts its log (D1, D8, D10, D11); no callback and no method raises (D12,
D13); commands are put into its queue right before it takes them, so that none is forwarded (D15, D35); its leader gives up after an
election time, not after 30 seconds (D20); and its user counts his lives on something that no fault reaches.

The invariants that watch disks and acknowledgements look at the kernel and the journal of the product. Here are none, so this
cluster is judged by what its clients saw, and by whether its replicas are in the same state.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final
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
from holdfast_jepsen.sim.node.message_engine import DATA_DIR, SimEngine
from holdfast_jepsen.sim.run import Variant
from holdfast_jepsen.sim.world import cancel
from holdfast_jepsen.units import SECOND

if TYPE_CHECKING:
    from collections.abc import Iterator

    from holdfast_coordinator.raft.ports import Host
    from holdfast_coordinator.raft.storage.disk import Directory
    from holdfast_jepsen.doubles.memory_disk import Effect
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.node.server import Server, Settings

MESSAGE: Final = "pysyncobj"
"""Its messages on the simulated network, which delivers twice, and re-encodes, those of the product's kernel alone."""
TICK: Final = SECOND // 20
"""`autoTickPeriod` of the library: how long its own thread waits for something to arrive."""
WRITEBACK: Final = 30 * SECOND
"""So old can something be that Linux has not written back yet (`vm.dirty_expire_centisecs`), whatever the pace of the run."""


class StockEngine(SimEngine):
    """See the module. To the node it is an engine as the product's; it has no kernel and no journal of the product's."""

    def __init__(self, server: Server, host: Host) -> None:
        super().__init__(server, host)
        self._replica: Replica | None = None
        self._published: tuple[str | None, int] | None = None
        self._writeback_at = server.world.now + WRITEBACK
        places = {name: place for place, name in enumerate(sorted((server.name, *server.peers)))}
        self._nodes = {name: Peer(name, place) for name, place in places.items()}

    @property
    def boot_number(self) -> int:
        return self.server.lives

    @property
    def is_leader(self) -> bool:
        return self._replica is not None and self.failure is None and self._replica._isLeader()

    @property
    def term(self) -> int:
        return 0 if self._replica is None else self._replica.raftCurrentTerm

    @property
    def last_index(self) -> int:
        return 0 if self._replica is None else self._replica._SyncObj__raftLog[-1][1]

    @property
    def commit_index(self) -> int:
        return 0 if self._replica is None else self._replica.raftCommitIndex

    @property
    def applied_index(self) -> int:
        return 0 if self._replica is None else self._replica.raftLastApplied

    async def start(self) -> None:
        """Open what is on the disk."""
        server = self.server
        files = server.disk.open_directory(DATA_DIR)
        self.book = Anybody(files, node=server.name, directory="", members=self._nodes)
        self._enter()
        try:
            self._replica = Replica(
                self,
                self._nodes[server.name],
                [self._nodes[name] for name in sorted(server.peers)],
                conf=configuration(server.settings, Place(files, "journal")),
                transport=Wire(server),
            )
        except Exception as error:  # noqa: BLE001 - its journal may be one that it cannot read (D9)
            self.fail(error)
        self.request_round()

    def hand_over(self) -> None:
        if self._replica is not None:
            self._tell(self._replica.transferLeadership)

    # What the network tells.

    def on_connected(self, peer: str, epoch: int) -> None:
        if self._replica is None or self.failure is not None or epoch < self.epochs.get(peer, 0):
            return
        self.epochs[peer] = epoch
        self._tell(self._replica.wire._onNodeConnected, self._nodes[peer])
        self._tell(self._host.on_peer_connected, peer)
        self.request_round()

    def on_disconnected(self, peer: str, epoch: int) -> None:
        if self._replica is not None and self.epochs.get(peer) == epoch:
            del self.epochs[peer]
            self._tell(self._replica.wire._onNodeDisconnected, self._nodes[peer])
            self.request_round()

    def on_delivery(self, peer: str, epoch: int, kind: str, content: Any) -> None:
        if self._replica is None or self.failure is not None or self.epochs.get(peer) != epoch:
            return
        if kind == MESSAGE:
            self._tell(self._replica.wire._onMessageReceived, self._nodes[peer], *content)
            self.request_round()
        else:
            self._tell(self._host.on_message, peer, content)

    # What the library does, and asks for.

    def next_batch(self) -> bytes | None:
        """What its user has to say, if this node leads."""
        self._publish()
        uncommitted = self.last_index - self.commit_index
        if not self.is_leader or uncommitted >= self.server.settings.uncommitted_max:
            return None
        return self._host.next_entry_payload(self.term)

    def apply(self, term: int, payload: bytes) -> None:
        """The next committed entry."""
        self._host.apply(self.applied_index + 1, term, payload)

    def _round(self) -> None:
        self._is_scheduled = False
        if self._replica is None or self.failure is not None:
            return
        self._tell(self._replica.doTick, 0)
        if self.server.world.now >= self._writeback_at:
            self._writeback_at += WRITEBACK
            self.server.disk.persist_or_drop_changes()
        if self._timer is not None:
            cancel(self._timer)
        world = self.server.world
        self._timer = world.after(TICK * world.pace, self.request_round, actor=self.server.actor)

    def _tell(self, call: Any, *args: Any) -> None:
        """Whatever the library raises, its own thread would log, and go on with the next tick."""
        self._enter()
        try:
            call(*args)
            self._publish()
        except (EngineFailure, OSError) as error:
            self.fail(error)
        except Exception as error:  # noqa: BLE001 - see above
            self.server.world.note(f"{self.server.name} goes on after {error!r}")

    def fail(self, error: Exception) -> None:
        """Where the disk reported no error, it has lost something, and an operator will see to it. That a node stops is not held
        against it; what clients see then is."""
        self.server.is_damaged = self.server.is_damaged or not self.server.has_disk_error
        super().fail(error)

    def _enter(self) -> None:
        """The library reads time and chance through names of its module, which all nodes of a simulation share."""
        syncobj.monotonicTime, syncobj.random = self.server.clock_seconds, self.server.rng

    def _publish(self) -> None:
        if self._replica is None:
            return
        leader = self._replica._getLeader()
        state = None if leader is None else leader.id, self.term
        if state != self._published:
            self._published = state
            self._host.on_leader_change(*state)


class Replica(SyncObj):  # type: ignore[misc]  # pysyncobj ships no types
    """What a user of the library writes: a class with one replicated method."""

    def __init__(self, engine: StockEngine, *args: Any, transport: Wire, **options: Any) -> None:
        self._engine = engine
        self.wire = transport
        super().__init__(*args, transport=transport, **options)

    @replicated  # type: ignore[untyped-decorator]
    def apply(self, term: int, payload: bytes) -> None:
        self._engine.apply(term, payload)

    def _checkCommandsToApply(self) -> None:
        """The library takes commands from its queue here; each is put there right before."""
        while (payload := self._engine.next_batch()) is not None:
            self.apply(self.raftCurrentTerm, payload)
            super()._checkCommandsToApply()


class Wire(Transport):  # type: ignore[misc]  # pysyncobj ships no types
    """Its transport: what it says leaves at once, on the present connection."""

    def __init__(self, server: Server) -> None:
        super().__init__(None, None, [])
        self._server = server

    def send(self, node: Peer, message: dict[str, Any]) -> bool:
        server = self._server
        server.pass_point("before send")
        is_sent = server.network.send(server.name, node.id, MESSAGE, [message])
        server.pass_point("after send")
        return is_sent


class Anybody(PeerRegistry):
    """The library does not know disks: whoever has the name of a node is taken for it (D37)."""

    knows_all_voter_directories = True

    def check_peer(self, *_: object) -> HandshakeVerdict:
        return HandshakeVerdict()

    def on_peer_accepted(self, *_: object) -> None:
        """There is nothing to remember."""


def configuration(settings: Settings, place: Place) -> Any:
    """As behind the shield, where the two have the same options; otherwise as shipped."""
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


# What the library's journal writes to.


@dataclass(frozen=True, slots=True)
class Place:
    """A path to the library, which only ever adds an ending."""

    files: Directory
    name: str

    def __add__(self, ending: str) -> Place:
        return replace(self, name=self.name + ending)


class MappedFile:
    """In place of `pysyncobj.journal.ResizableFile`: what is written is in the page cache, and nobody syncs it."""

    def __init__(self, place: Place, defaultContent: bytes) -> None:
        is_new = place.name not in place.files.list_files()
        self._file = (place.files.create if is_new else place.files.open)(place.name)
        if is_new:
            self._file.write(0, defaultContent)
        self._file.preallocate(1024)

    def write(self, offset: int, values: bytes) -> None:
        end = offset + len(values)
        if end > self._file.size():
            self._file.preallocate(max(2 * self._file.size(), end))
        self._file.write(offset, values)

    def read(self, offset: int, size: int) -> bytes:
        return self._file.read(offset, size)


class MetaFile:
    """In place of `pysyncobj.journal.MetaStorer`: term, vote and commit index, renamed into place without a sync."""

    def __init__(self, place: Place) -> None:
        self._place = place

    def getMeta(self) -> Any:
        try:
            return loads(read_file(self._place.files, self._place.name))
        except Exception:  # noqa: BLE001 - as the library does: whatever is wrong with it, it begins anew (D6)
            return {}

    def storeMeta(self, meta: Any) -> None:
        files, name = self._place.files, self._place.name
        files.create(name + TEMPORARY_SUFFIX).write(0, dumps(meta))
        files.rename(name + TEMPORARY_SUFFIX, name)


def earliest(unsynced: list[Effect], rng: Rng) -> list[Effect]:
    """In place of `disks.survivors`: what a loss of power leaves of what was not written back yet."""
    return unsynced[: rng.below(len(unsynced) + 1)]


class NoPoller:
    """What has arrived is told; nobody looks for it."""

    def poll(self, _timeout: float) -> None: ...


@contextlib.contextmanager
def _on_simulated_machines() -> Iterator[None]:
    """The names that stand for the machine below; `StockEngine` sets two of them for each node."""
    with (
        mock.patch.object(disk_faults, "survivors", earliest),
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


def variant(**more: Any) -> Variant:
    """Runs of the stock library; `more`: as in `Variant`."""
    return Variant(
        outages=0.0,
        settings=lambda settings: replace(settings, engine_class=StockEngine),
        around=_on_simulated_machines,
        changing=0.0,  # the library lets a newcomer vote at once, and its nodes know each other from the beginning
        limiting=0.0,
        **more,
    )
