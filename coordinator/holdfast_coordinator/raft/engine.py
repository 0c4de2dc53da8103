"""The driver of one node's replicated log: rounds in the event loop that join kernel, journal and network.

Rule: one thread, and one order in each round: pass received messages to the kernel; tick; sync; send. A round runs in the turn of
the loop after a message or a `wake`, and at the kernel's next deadline; nothing polls. An error of the disk, of the host, or of
safety stops the engine for good (`failed`).

Not known here: what an entry means (the host), what a message means (the kernel), how bytes travel (the network) and how they are
stored (the journal).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import random
from collections import Counter
from operator import attrgetter
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

from holdfast.runtime.boot_clock import boot_seconds
from holdfast_coordinator.config.certificates import (
    CertificateError,
    Certificates,
)
from holdfast_coordinator.raft.core.kernel import Kernel, KernelConfig
from holdfast_coordinator.raft.core.messages import ENTRY_OWN
from holdfast_coordinator.raft.core.pysyncobj_adapter import check_seams
from holdfast_coordinator.raft.engine_config import EngineConfig
from holdfast_coordinator.raft.engine_stats import EngineStats
from holdfast_coordinator.raft.errors import AdminRefused, EngineFailure
from holdfast_coordinator.raft.membership.configuration import Member
from holdfast_coordinator.raft.membership.directory_gate import DirectoryGate
from holdfast_coordinator.raft.membership.member_changes import CHANGE_SECONDS, MemberChanges
from holdfast_coordinator.raft.membership.operator_calls import OperatorCalls
from holdfast_coordinator.raft.membership.operator_port import AskedNode
from holdfast_coordinator.raft.membership.peers import (
    NEW_DIRECTORY,
    NEWCOMER,
    Known,
    PeerBook,
    advice,
)
from holdfast_coordinator.raft.ports import StorageStatus
from holdfast_coordinator.raft.snapshot.compaction import Compactor
from holdfast_coordinator.raft.snapshot.snapshots import (
    Header,
    SnapshotInfo,
    SnapshotReader,
    SnapshotStore,
    encode_header,
)
from holdfast_coordinator.raft.storage.datadir import DataDirectory, check_limits
from holdfast_coordinator.raft.storage.journal import Journal
from holdfast_coordinator.raft.transport.peer_connection import (
    SEND_BUFFER_HIGH_BYTES,
    TransportConfig,
)
from holdfast_coordinator.raft.transport.peer_network import Network

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from holdfast_coordinator.raft.core.messages import Message
    from holdfast_coordinator.raft.ports import Host

JOURNAL_TIMER_SECONDS = 1.0
"""How often the journal gets a moment for its housekeeping."""

STALL_PART = 0.5
"""Part of the shortest election time by which a round may be late before it counts as a stall."""

LOOKS_AGAIN_SECONDS = 0.01
"""How often a busy node looks whether a deadline has come."""

TIMER_EARLY_SECONDS = 0.0015
"""uvloop counts whole milliseconds, so a timer comes so much too soon, at most. It would be set again and again until its time."""

READ_ROUNDS = 3
"""Rounds of the event loop after a stall: one to notice what is readable, one to read it, and one
for what arrived behind a full read buffer."""

POSTPONEMENTS_MAX = 3
"""Stalls in a row that put off an election; a node that always stalls must still take part."""

BACKUP_SECONDS = 3.0
"""How long a backup waits until what is applied is on this node's disk, too."""

BACKUP_ATTEMPTS = 3
"""One snapshot may be under way already, of less than is asked for; the next one holds all of it."""

LISTEN_ATTEMPTS_HINT = "stop the program that uses it, or change the address in the configuration"

log = logging.getLogger(__name__)


boot_clock = boot_seconds
"""Seconds since the machine started, also those spent in suspend (D30)."""


class Engine:
    """See the module's docstring; the interface is `ports.EnginePort`.

    Everything belongs to one event loop. `start`, then any calls, then `stop`; not to be started
    again. `clock` gives seconds and runs on in suspend.
    """

    failed: asyncio.Future[None]
    """Made by `start`; gets an `EngineFailure` when the engine has stopped itself."""
    stats: EngineStats
    """Made by `start`."""
    # Read for each entry, so without a call of Python.
    commit_index: int = cast("Any", property(attrgetter("_log.commit_index")))
    """Index of the last entry known to be committed."""
    last_index: int = cast("Any", property(attrgetter("_log.last_index")))
    """Index of the last entry of the log."""

    def __init__(
        self,
        config: EngineConfig,
        host: Host,
        *,
        clock: Callable[[], float] = boot_clock,
        rng: random.Random | None = None,
        new_nonce: Callable[[int], bytes] = os.urandom,
    ) -> None:
        self.config = config
        self.node = config.node
        self._host = host
        self._clock = clock
        # Election times need no secrecy, only to differ between nodes.
        self._rng = rng if rng is not None else random.Random(os.urandom(16))  # noqa: S311  # nosec B311
        self._new_nonce = new_nonce
        asked = AskedNode(lambda: self._running, self._send_message, self._until, self.wake)
        self._changes = MemberChanges(asked)
        self._operator = OperatorCalls(asked)
        self._contacts: Mapping[str, Member] = {}
        """With whom the network may have connections, as the kernel said last."""
        self._directory: DataDirectory | None = None
        self._journal: Journal | None = None
        self._kernel: Kernel | None = None
        self._log: Kernel | SimpleNamespace = SimpleNamespace(commit_index=0, last_index=0)
        """The kernel, once there is one."""
        self._working: Kernel | None = None
        """The same, until the engine fails: then nobody leads as far as it knows, and nothing is passed on."""
        self._network: Network | None = None
        self._snapshots: SnapshotStore | None = None
        self._book: PeerBook | None = None
        self._boot_of: Known | None = None
        self._boot = 0
        """Its number, as long as the book says this of the own directory."""
        self._compactor: Compactor | None = None
        self._is_driven = False
        """Between `start` and `stop`: rounds are made."""
        self._is_round_due = False
        """The loop is about to make one."""
        self._rounds_to_read = 0
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = self._due_at = 0.0
        """When a round is made without any news; the timer may be set for an earlier moment."""
        self._planned_for = 0.0
        """The deadline for which that is."""
        self._alive_at = 0.0
        self._late_at = 0.0
        """The driver has stalled if the next round begins after this."""
        self._calm_until = 0.0
        """Nothing is due or late before this, unless something out of the ordinary happens."""
        self._postponements = 0
        self._election_seconds = config.election_ms[0] / 1000
        self._stall_seconds = self._election_seconds * STALL_PART
        self._journal_timer_at = 0.0
        self._watchers: list[tuple[Callable[[], bool], asyncio.Future[None]]] = []

    # What the host sees.

    @property
    def _running(self) -> Kernel | None:
        """The kernel, between `start` and `stop`, unless the engine has failed."""
        return self._working if self._is_driven else None

    @property
    def boot(self) -> int:
        """See `PeerBook.boot`; 0 before the start."""
        directory, book = self._directory, self._book
        if directory is None or book is None:
            return 0
        own = book.known.get(self.node)
        if (
            own is not self._boot_of or not self._boot
        ):  # asked for each entry, and another one once in the life of a directory
            self._boot_of, self._boot = own, book.boot(directory.boot)
        return self._boot

    @property
    def is_leader(self) -> bool:
        """Whether this node leads, as far as it knows; a deposed leader may say so for up to an election time."""
        return self._running is not None and self._running.is_leader

    @property
    def leader(self) -> str | None:
        """Name of the known leader."""
        return None if self._running is None else self._running.leader

    @property
    def silent_seconds(self) -> float:
        """How long ago the driver began its last round. It makes one a second at least, so more means that it hangs."""
        return self._clock() - self._alive_at

    @property
    def term(self) -> int:
        """The present term."""
        return 0 if self._kernel is None else self._kernel.term

    @property
    def applied_index(self) -> int:
        """Index of the last entry that was given to `Host.apply` or skipped as not ours."""
        return 0 if self._kernel is None else self._kernel.applied_index

    @property
    def leader_commit_index(self) -> int | None:
        """How far the leader says that the log is committed; None: it has not said so yet (kernel.py)."""
        return None if self._running is None else self._running.leader_commit_index

    @property
    def match_index(self) -> dict[str, int]:
        """What each peer is known to have on disk; empty unless this node leads."""
        return {} if self._kernel is None else self._kernel.match_index

    @property
    def has_own_term_commit(self) -> bool:
        """A leader of which an entry of its own term is committed: it knows all that is."""
        return self._running is not None and self._running.has_own_term_commit

    @property
    def members(self) -> tuple[Member, ...]:
        """Who belongs to the cluster, and where they are; empty before the start. Another object when that changes."""
        return () if self._kernel is None else self._kernel.members

    @property
    def members_index(self) -> int:
        """Of the log entry that names the members; 0: they are the founders."""
        return 0 if self._kernel is None else self._kernel.configuration.index

    @property
    def connected_peers(self) -> frozenset[str]:
        """Peers with a live, authenticated connection."""
        return frozenset() if self._network is None else self._network.connected

    @property
    def rejected(self) -> Counter[str]:
        """What peers sent and was refused, by reason: frames (their connection was closed) and messages (dropped)."""
        if self._network is None:
            return Counter()
        return self.stats.frames_rejected + self.stats.messages_dropped

    @property
    def storage(self) -> StorageStatus:
        """What is on the disk; all zero before `start` and after `stop`."""
        journal, kernel, store = self._journal, self._kernel, self._snapshots
        if journal is None or kernel is None or store is None:
            return StorageStatus()
        newest = store.newest
        return StorageStatus(
            journal_bytes=journal.disk_bytes,
            journal_segments=journal.segment_count,
            log_entries=len(journal),
            snapshot_index=0 if newest is None else newest.index,
            snapshot_bytes=0 if newest is None else newest.length,
            snapshots=self.stats.snapshots.outcomes(),
            snapshots_sent=kernel.stats.snapshots_sent,
            snapshots_installed=kernel.stats.snapshots_installed,
        )

    def wake(self) -> None:
        """There may be something to propose."""
        if not self._is_round_due and self._is_driven:
            self._is_round_due = True
            self._loop.call_soon(self._round)

    def send(self, peer: str, payload: bytes) -> bool:
        """An application message, in order with those before it on this connection. False: not sent, because the peer is not
        connected or its buffer is full. Raises ValueError for a payload over `max_entry_bytes`."""
        network, size = self._network, len(payload)
        if size > self.config.max_entry_bytes:
            raise ValueError(f"a message of {size} bytes is over the limit")
        if network is None or peer not in network.connected:
            return False
        if network.unsent_bytes(peer) + size > SEND_BUFFER_HIGH_BYTES:
            return False
        network.send_payloads(peer, [payload])
        return True

    async def start(self) -> None:
        """Open the data directory, listen, dial. Raises `EngineFailure` with a sentence."""
        check_seams()
        self.config.check()
        self._loop = asyncio.get_running_loop()
        self.failed = self._loop.create_future()
        config = self.config
        self._directory = DataDirectory.open(
            config.data_dir, cluster=config.cluster, node=config.node
        )
        try:
            check_limits(self._directory.files, config.limits_digest)
            self._open_kernel()
            await self._open_network()
        except BaseException:
            await self._close()
            raise
        self._open_compactor()
        self._alive_at = self._clock()
        self._late_at = self._alive_at + self._stall_seconds
        self._journal_timer_at = self._alive_at + JOURNAL_TIMER_SECONDS
        self._is_driven = True
        self.wake()

    async def step_down(self) -> str:
        """See `OperatorCalls`."""
        return await self._operator.step_down()

    async def replace_node(self, name: str) -> None:
        """See `OperatorCalls`."""
        with self._stopping_if_it_fails():
            await self._operator.replace_node(name, self._book, self.connected_peers)

    async def add_member(self, member: Member) -> None:
        """`member` belongs from now on: it learns, and votes once it has caught up. Raises `AdminRefused`."""
        with self._stopping_if_it_fails():
            await self._changes.change(member, adds=True)

    async def remove_member(self, name: str) -> None:
        """It belongs no more; if it leads, another node does first. Raises `AdminRefused`."""
        if self.leader == name:
            await self.step_down()
            # A new leader changes no members before an entry of its own term is committed.
            await self._until(lambda: self.leader_commit_index is not None, CHANGE_SECONDS)
        with self._stopping_if_it_fails():
            await self._changes.change(Member(name), adds=False)

    @contextlib.contextmanager
    def _stopping_if_it_fails(self) -> Iterator[None]:
        """A leader writes what an operator asks for at once, and not in its next round."""
        try:
            yield
        except EngineFailure as failure:
            self._fail(failure)
            raise AdminRefused("unknown", f"{self.node} has stopped: {failure}") from failure

    def _send_message(self, peer: str, message: Message) -> bool:
        network = self._network
        if network is None or peer not in network.connected:
            return False
        network.send_messages(peer, [message])
        return True

    async def leave_leadership(self, seconds: float) -> bool:
        """See `OperatorCalls`."""
        return await self._operator.leave_leadership(seconds)

    async def _until(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Whether it became so in time; looked at after every round of the loop."""
        if condition():
            return True
        watcher = condition, asyncio.get_running_loop().create_future()
        self._watchers.append(watcher)
        try:
            async with asyncio.timeout(seconds):
                await watcher[1]
        except TimeoutError:
            return False
        finally:
            self._watchers.remove(watcher)
        return True

    def _tell_watchers(self) -> None:
        for condition, future in self._watchers:
            if not future.done() and condition():
                future.set_result(None)

    async def stop(self) -> None:
        """Close everything, and leave files that a new start finds whole. Never raises for what
        `failed` already says."""
        compactor, self._compactor = self._compactor, None
        if compactor is not None:
            await compactor.stop()
        self._is_driven = False
        if self._timer is not None:
            self._timer.cancel()
        await self._close()

    @property
    def snapshot_index(self) -> int:
        """The last entry that the newest snapshot on this node's disk holds; 0: there is none."""
        newest = None if self._snapshots is None else self._snapshots.newest
        return 0 if newest is None else newest.index

    async def take_snapshot(self) -> SnapshotInfo | None:
        """Take a snapshot of everything applied so far, now, and cut the journal. None: nothing is new since
        the last one, it failed (the log says why), or snapshots are not configured."""
        return None if self._compactor is None else await self._compactor.take_now()

    def move_peer(
        self, name: str, address: tuple[str, int], http: str = "", epoch: int = 0
    ) -> None:
        """Another node has another address from now on. Which nodes there are, and whose votes count, does not change by it."""
        if self._kernel is not None:
            self._kernel.move(Member(name, address, http), epoch)
            self._meet(self._kernel)

    def _meet(self, kernel: Kernel) -> None:
        """Other nodes belong than before, or they are elsewhere."""
        self._contacts = kernel.contacts
        if self._network is not None:
            self._network.meet({name: each.raft for name, each in self._contacts.items()})

    async def open_backup(self) -> tuple[bytes, SnapshotReader]:
        """The state after an entry that is no earlier than all that is applied now: the head of a file, and its payload in pieces
        (to be closed by the caller). A process of its own makes it. Raises `AdminRefused`."""
        store, journal, wanted = self._snapshots, self._journal, self.applied_index
        if self._running is None or store is None or journal is None:
            raise AdminRefused("no_leader", f"{self.node} is not running")
        await self._until(lambda: journal.durable_index >= wanted, BACKUP_SECONDS)
        for _ in range(BACKUP_ATTEMPTS):
            if self.snapshot_index >= wanted:
                break
            await self.take_snapshot()
        if (info := store.newest) is None or info.index < wanted:
            detail = (
                f"{self.node} could not take a snapshot, and its log says why; ask another node"
            )
            raise AdminRefused("conflict", detail)
        header = Header(info, self.config.cluster, installed=False)
        return encode_header(header), store.open(info)

    # Opening and closing.

    def _open_kernel(self) -> None:
        config = self.config
        assert self._directory is not None  # noqa: S101
        self._book = PeerBook.open(
            self._directory.files,
            node=config.node,
            directory=self._directory.id,
            members=tuple(config.members),
            limits=config.limits_digest,
            bootstrap=config.bootstrap,
        )
        if self._book.introduce().state == NEWCOMER:
            log.warning(
                "data directory %s is new, and %s",
                config.data_dir,
                advice(self.node, NEW_DIRECTORY),
            )
        self._journal = Journal(self._directory)
        self._check_entries(self._journal)
        self._snapshots = SnapshotStore(
            self._directory.files, cluster=config.cluster, life=self._directory.boot
        )
        self._kernel = Kernel(
            KernelConfig(
                node=config.node,
                peers=tuple(sorted(set(config.members) - {config.node})),
                heartbeat_s=config.heartbeat_ms / 1000,
                election_s=(config.election_ms[0] / 1000, config.election_ms[1] / 1000),
                max_entry_bytes=config.max_entry_bytes,
                max_uncommitted_entries=config.max_uncommitted_entries,
                places=config.places,
                epoch=config.epoch,
            ),
            self._journal,
            self._host,
            clock=self._clock,
            rng=self._rng,
            snapshots=self._snapshots,
            book=self._book,
        )
        self._working = self._log = self._kernel

    def _check_entries(self, journal: Journal) -> None:
        """Before anything listens, rather than at the entry, some seconds later: another version wrote it."""
        why_not_readable = self.config.why_not_readable
        if why_not_readable is None:
            return
        for command, index, _ in journal[:]:
            why_not = why_not_readable(command[1:]) if command[:1] == ENTRY_OWN else None
            if why_not is not None:
                raise EngineFailure(f"log entry {index} in {self.config.data_dir} {why_not}")

    def _open_compactor(self) -> None:
        if self.config.compaction is None:
            return
        assert self._directory is not None  # noqa: S101
        assert self._snapshots is not None  # noqa: S101
        assert self._kernel is not None  # noqa: S101
        self._compactor = Compactor(
            self.config.compaction,
            directory=self._directory,
            store=self._snapshots,
            kernel=self._kernel,
            journal=self._journal,
            clock=self._clock,
            fail=self._fail,
        )
        self.stats.snapshots = self._compactor.stats

    async def _open_network(self) -> None:
        config = self.config
        assert self._book is not None  # noqa: S101
        try:
            files = config.certificates
            certificates = None if files is None else Certificates(files, config.node)
        except CertificateError as error:
            raise EngineFailure(f"the certificate of node {config.node}: {error}") from error
        self._network = Network(
            TransportConfig(
                cluster=config.cluster,
                node=config.node,
                secret=config.secret,
                members=config.members,
                entry_bytes_max=config.max_entry_bytes,
            ),
            _Ears(self),
            rng=self._rng,
            new_nonce=self._new_nonce,
            gate=DirectoryGate(self._book, self._fail),
            certificates=certificates,
        )
        assert self._kernel is not None  # noqa: S101
        self.stats = EngineStats(self._kernel.stats, self._network.stats, self._journal)
        try:
            await self._network.start()
        except OSError as error:
            host, port = config.members[config.node]
            raise EngineFailure(
                f"node {config.node} cannot listen on {host}:{port} ({error.strerror or error}); "
                f"{LISTEN_ATTEMPTS_HINT}"
            ) from error

    async def _close(self) -> None:
        network, self._network = self._network, None
        if network is not None:
            await network.stop()
        if self._kernel is not None:
            self._kernel.close()
        journal, self._journal = self._journal, None
        if journal is not None:
            # A journal that has failed says so again here; `failed` told it first.
            with contextlib.suppress(EngineFailure):
                journal._destroy()
        directory, self._directory = self._directory, None
        if directory is not None:
            directory.close()

    # The loop.

    def _round(self) -> None:
        kernel, network = self._working, self._network
        if kernel is None or network is None or not self._is_driven:
            return
        try:
            now = self._clock()
            if now < self._calm_until and not (kernel.is_tick_due or self._rounds_to_read):
                self._postponements = 0
            elif self._reads_first(kernel):
                self._loop.call_soon(self._round)
                return
            self._is_round_due = False
            self._alive_at = now
            kernel.tick()
            kernel.release(network.send_messages)
            if self._watchers:
                self._tell_watchers()
            if kernel.contacts is not self._contacts:
                self._meet(kernel)
            while kernel.to_disconnect:
                network.disconnect(kernel.to_disconnect.pop())
            if now >= self._journal_timer_at:
                self._journal_timer(now)
            deadline = kernel.next_deadline()
            # Deadlines mostly move away, and then there is a timer that comes soon enough.
            if now >= self._calm_until or (deadline is not None and deadline < self._planned_for):
                self._plan(deadline)
        except Exception as error:  # noqa: BLE001 - whatever it is, going on could break a promise
            self._fail(error)

    def _reads_first(self, kernel: Kernel) -> bool:
        """After a stall, and before any election, what peers have sent meanwhile comes first
        (D25): an old heartbeat in a socket must prevent the election, and the news of another
        leader must arrive before anything is proposed. So some turns of the loop pass without a round."""
        if self._rounds_to_read:
            self._rounds_to_read -= 1
            return self._rounds_to_read > 0
        stalled = self._clock() > self._late_at
        if stalled:
            self.stats.stalls += 1
            self._postponements += 1
            if self._postponements <= POSTPONEMENTS_MAX:
                kernel.postpone_election()
        else:
            self._postponements = 0
        if stalled or kernel.is_election_due:
            self._rounds_to_read = READ_ROUNDS
        return self._rounds_to_read > 0

    def _plan(self, deadline: float | None) -> None:
        """The next round begins after a message or a `wake`, or at the deadline."""
        now = self._clock()
        until = self._journal_timer_at
        if deadline is not None and deadline < until:
            until = deadline
        if until <= now:
            self._late_at = self._alive_at + self._stall_seconds
            self._calm_until = 0.0
            self.wake()
            return
        self._late_at = self._alive_at + until - now + self._stall_seconds
        # A heartbeat may put an election off for less long than the one before it did, but never to an earlier moment than this.
        calm_until = min(until, now + self._election_seconds)
        self._calm_until = calm_until if until < self._late_at else 0.0
        self._planned_for = until
        # The library compares with "later than", so a round at the very deadline would be idle.
        self._due_at = until + 0.001
        if self._timer is None or self._timer_at > self._due_at:
            self._set_timer(now, self._due_at)

    def _set_timer(self, now: float, at: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = at
        self._timer = self._loop.call_later(at - now + TIMER_EARLY_SECONDS, self._on_timer)

    def _on_timer(self) -> None:
        """Deadlines mostly move away, and setting a timer for each move would cost more than looking again. Between two entries
        that come one soon after the other there is mostly a near one, so a busy node looks again soon."""
        self._timer = None
        now = self._clock()
        if now < self._due_at:
            is_busy = now - self._alive_at < LOOKS_AGAIN_SECONDS
            again = now + LOOKS_AGAIN_SECONDS if is_busy else self._due_at
            self._set_timer(now, min(again, self._due_at))
        else:
            self.wake()

    def _journal_timer(self, now: float) -> None:
        if self._journal is not None:
            self._journal_timer_at = now + JOURNAL_TIMER_SECONDS
            self._journal.onOneSecondTimer()
            if self._compactor is not None:
                self._compactor.consider()

    def _fail(self, error: Exception) -> None:
        """Stop for good: no message leaves or arrives from now on."""
        failure = error if isinstance(error, EngineFailure) else None
        if failure is None:
            failure = EngineFailure(f"node {self.node} stopped itself: {error!r}")
            failure.__cause__ = error
        self._working = None
        if not self.failed.done():
            self.failed.set_exception(failure)
            self.failed.exception()  # told here; nobody has to ask again
            log.error("engine stopped: %s", failure, exc_info=error)
        if self._network is not None:
            self._network.silence()


class _Ears:
    """What the network tells, passed on to kernel and host; an error stops the engine."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def on_connected(self, peer: str) -> None:
        engine = self._engine
        if (kernel := engine._working) is None:
            return
        try:
            kernel.peer_connected(peer)
            engine._host.on_peer_connected(peer)
        except Exception as error:  # noqa: BLE001 - see Engine._round
            engine._fail(error)
        engine.wake()

    def on_disconnected(self, peer: str) -> None:
        if (kernel := self._engine._working) is not None:
            kernel.peer_disconnected(peer)
            self._engine.wake()

    def on_messages(self, peer: str, messages: Sequence[Message]) -> None:
        engine = self._engine
        if (kernel := engine._working) is None:
            return
        is_round_due = False
        try:
            for message in messages:
                is_round_due |= kernel.receive(peer, message)
        except Exception as error:  # noqa: BLE001 - see Engine._round
            engine._fail(error)
        if is_round_due:
            engine.wake()

    def on_payloads(self, peer: str, payloads: Sequence[bytes]) -> None:
        if self._engine._working is None:
            return
        try:
            for payload in payloads:
                self._engine._host.on_message(peer, payload)
        except Exception as error:  # noqa: BLE001 - see Engine._round
            self._engine._fail(error)

    def on_full(self, peer: str) -> None:
        if (kernel := self._engine._working) is not None:
            kernel.pause_peer(peer)

    def on_room(self, peer: str) -> None:
        if (kernel := self._engine._working) is not None:
            kernel.resume_peer(peer)
            self._engine.wake()
