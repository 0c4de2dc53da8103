"""The product's Raft driver (`raft.engine`), running unchanged in virtual time.

The disk, the journal and its writer, and the compactor are replaced by instrumented ones. Each outgoing message and each event is
reported to the invariant checker. `MessageEngine` also replaces the peer transport, which `StreamEngine` runs as it is.
"""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial
from operator import attrgetter
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, ClassVar, Final, cast
from unittest import mock

import msgspec

from holdfast_coordinator.node import compaction
from holdfast_coordinator.raft import resources
from holdfast_coordinator.raft.engine import Engine
from holdfast_coordinator.raft.engine_config import EngineConfig
from holdfast_coordinator.raft.errors import AdminRefused, EngineFailure
from holdfast_coordinator.raft.membership.configuration import Member
from holdfast_coordinator.raft.snapshot.compaction import Compactor
from holdfast_coordinator.raft.snapshot.compactor import write_capture
from holdfast_coordinator.raft.snapshot.job import Capture, SnapshotJob
from holdfast_coordinator.raft.snapshot.snapshots import SnapshotInfo
from holdfast_coordinator.raft.storage.datadir import DataDirectory
from holdfast_coordinator.record_store.database import StoreDamaged
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim.net.addresses import url_of
from holdfast_jepsen.sim.net.messages import MessageTransport, Network
from holdfast_jepsen.sim.node.observed_journal import ObservedJournal
from holdfast_jepsen.sim.node.server import DATA_DIR, Server
from holdfast_jepsen.sim.node.simulated_writer import SimulatedWriter
from holdfast_jepsen.sim.node.stores import read_whole_state

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from holdfast_coordinator.raft.core.messages import Message
    from holdfast_coordinator.raft.ports import Host

SECRET: Final = b"of the simulated cluster"
SEGMENT_BYTES = 32 * 1024
"""The size of a journal segment, small enough that a run fills several."""
RESERVE_BYTES = 4 * 1024


def member_of(name: str) -> Member:
    """Return the member entry, with its addresses, that cluster.yml would give a node."""
    return Member(name, (name, 1), url_of(name))


class InlineCompactor(Compactor):
    """A compactor that builds snapshots in the simulator's own process, instead of a subprocess."""

    def __init__(self, *arguments: Any, store: Any, **options: Any) -> None:
        super().__init__(*arguments, store=store, **options)
        commit = store.commit_temporary

        def commit_if_durable(name: str, *rest: Any) -> None:
            if (job := self._job) and job.output == name:
                assert job.index <= self._journal.durable_index, "a snapshot has overtaken the log"
            commit(name, *rest)

        store.commit_temporary = commit_if_durable

    def _start_subprocess(self, job: SnapshotJob) -> Callable[[], SnapshotInfo]:
        capture = msgspec.msgpack.decode(msgspec.msgpack.encode(self._capture(job)), type=Capture)
        return lambda: write_capture(self._directory.files, job, capture, compaction.write_update)


class SimulatedEngine(Engine):
    """The product's Raft engine, extended with the simulator's `interfaces.Engine` protocol and invariant checks."""

    network_class: ClassVar[type[Network]] = Network

    def __init__(self, server: Server, host: Host) -> None:
        settings, names = server.settings, (server.name, *server.peers)
        self._transport_rng = Rng(server.rng.bits(), "transport")
        super().__init__(
            EngineConfig(
                node=server.name,
                cluster="simulated",
                secret=SECRET,
                members={name: (name, 1) for name in names},
                http={name: url_of(name) for name in names},
                data_dir=DATA_DIR,
                heartbeat_ms=round(settings.heartbeat_s * 1000),
                election_ms=(
                    round(settings.election_s[0] * 1000),
                    round(settings.election_s[1] * 1000),
                ),
                bootstrap=not server.is_newcomer,
                max_uncommitted_entries=settings.uncommitted_max,
                compaction=settings.compaction if settings.compact_after else None,
            ),
            host,
            clock=server.clock_seconds,
            rng=cast("Any", self._transport_rng),
            new_nonce=self._nonce,
        )
        self.server = server
        self.failure: EngineFailure | None = None
        owner, scheduler = cast("Any", self._resources), cast("Any", self._scheduler)
        self._close_resources, owner.close = owner.close, self._close
        self._run_round, scheduler._run_round = scheduler._run_round, self._run_checked_round

    def _nonce(self, size: int) -> bytes:
        return b"".join(
            self._transport_rng.bits().to_bytes(8, "little") for _ in range(size // 8 + 1)
        )[:size]

    # The components that the simulator inspects, as `interfaces.Engine` describes them.

    term = property(attrgetter("status.term"))
    last_index = property(attrgetter("status.last_index"))
    commit_index = property(attrgetter("status.commit_index"))
    applied_index = property(attrgetter("status.applied_index"))
    kernel = property(attrgetter("_resources.kernel"))
    journal = property(attrgetter("_resources.journal"))
    store = property(attrgetter("_resources.snapshots"))
    compactor = property(attrgetter("_resources.compactor"))
    peer_registry = property(attrgetter("_resources.registry"))

    # Startup, failure and instrumentation.

    async def start(self) -> None:
        """Start the engine on the simulated disk and network. This coroutine completes without yielding to the event loop."""
        with mock.patch.multiple(resources, **self._list_replacements()):
            await super().start()
        if self.server.settings.store is None:
            self._resources.scrubber = None  # see `sim.node.scrub`
        network = cast("Any", self._resources.network)
        self._receive_messages = network.receiver.on_messages
        network.receiver.on_messages = self._receive_checked_messages
        self._send_messages = network.send_messages
        network.send_messages = self._send_checked_messages

    def _list_replacements(self) -> dict[str, Any]:
        """Return the substitutes for the classes that the engine opens, by name."""
        server = self.server
        open_directory = partial(DataDirectory.open, disk=server.file_system, new_id=server.new_id)
        journal = partial(
            ObservedJournal,
            server=server,
            segment_bytes=SEGMENT_BYTES,
            reserve_bytes=RESERVE_BYTES,
        )
        return {
            "DataDirectory": SimpleNamespace(open=open_directory),
            "Journal": journal,
            "WriterThread": partial(SimulatedWriter, server=server),
            "Compactor": InlineCompactor,
            "Kernel": server.settings.kernel_class,
        }

    async def _close(self) -> None:
        """Close the engine's resources, unless the process has died and so cannot close anything."""
        if self.server.actor is not None and not self.server.actor.has_crashed:
            await self._close_resources()

    def _fail(self, error: Exception) -> None:
        """Stop the engine. A disk fault may explain a storage error, but never another exception of the product."""
        is_storage_error = isinstance(error, EngineFailure | OSError | StoreDamaged)
        if self.kernel is not None and not is_storage_error:
            self.server.invariants.report_violation(f"{self.node} stopped itself: {error!r}")
        super()._fail(error)
        if self.failure is None:
            self.failure = cast("EngineFailure", self.failed.exception())
            self.server.on_failure(self.failure)

    fail = _fail

    def _run_checked_round(self) -> None:
        self._run_round()
        if self.failure is None:
            self.server.invariants.after_event(cast("Any", self.server))

    def _send_checked_messages(self, peer: str, messages: Sequence[Message]) -> None:
        server = self.server
        if peer in self.connected_peers:
            server.pass_crash_point("before send")
            self._check_outgoing(peer, messages)
            self._send_messages(peer, messages)
            server.pass_crash_point("after send")

    def _check_outgoing(self, peer: str, messages: Sequence[Message]) -> None:
        self.server.invariants.on_send(self.server, peer, messages)

    def _receive_checked_messages(self, peer: str, messages: Sequence[Message]) -> None:
        self._receive_messages(peer, messages)
        self.server.invariants.after_event(self.server)

    # Operator requests.

    def begin_snapshot(self) -> None:
        """Start a snapshot of the applied state and compact the log, if compaction is enabled."""
        self._start_admin_request(self.admin.take_snapshot)

    def transfer_leadership(self) -> None:
        """Transfer leadership to another node, if this node is the leader."""
        self._start_admin_request(self.admin.step_down)

    def admit(self, name: str) -> None:
        """Admit node `name` with its new data directory, as an operator does after a disk replacement."""
        self._start_admin_request(partial(self.admin.replace_node, name))

    def change_membership(self, member: Member, *, adds: bool) -> asyncio.Task[None]:
        """Start a task that adds or removes a member, and reports a violation if an acknowledged change is not in effect."""
        server, node = self.server, self.server.node
        assert node is not None

        async def run_request() -> None:
            if adds:
                await node.add_member(member.name, member.raft, member.http)
            else:
                await node.remove_member(member.name)
            if (member.name in [each.name for each in self.status.members]) != adds:
                what = "belongs" if adds else "is removed"
                server.invariants.report_violation(
                    f"{server.name} says that {member.name} {what}, and it is not so"
                )

        return self._start_admin_request(run_request)

    def _start_admin_request(self, call: Callable[[], Awaitable[object]]) -> asyncio.Task[None]:
        async def run_request() -> None:
            with contextlib.suppress(AdminRefused):
                await call()

        assert self.server.actor is not None
        return self.server.actor.create_task(run_request())

    async def backup(self) -> tuple[int, bytes] | None:
        """Return the last index and the payload of a backup snapshot, or None if the engine refuses the backup."""
        try:
            _, reader = await self.admin.open_backup()
        except AdminRefused:
            return None
        if self.server.needs_repair:
            reader.close()  # whoever downloads a backup verifies it
            return None
        return reader.info.index, read_whole_state(reader, self.server.settings.limits)


class MessageEngine(SimulatedEngine):
    """An engine that exchanges message objects instead of bytes, so that a fault can aim at single messages.

    It has no rollback detector, whose evidence travels in the product's handshake.
    """

    def _create_transport(self, _config: Any, receiver: Any, **_: Any) -> MessageTransport:
        assert self.server.actor is not None
        return MessageTransport(self.server.network, self.server.actor, receiver)

    def _list_replacements(self) -> dict[str, Any]:
        own = {"PeerNetwork": self._create_transport, "RollbackDetector": lambda *_, **__: None}
        return super()._list_replacements() | own
