"""The product's Raft driver (`raft.engine`) and peer transport, running unchanged on simulated byte streams.

Only the disk, the journal and its writer, the rollback guard and the compactor are replaced, by instrumented ones. Each outgoing
message and each event is reported to the invariant checker.
"""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial
from operator import attrgetter
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, ClassVar, Final, cast
from unittest import mock

from holdfast_coordinator.raft import resources
from holdfast_coordinator.raft.core.messages import Ack, Append
from holdfast_coordinator.raft.engine import Engine
from holdfast_coordinator.raft.engine_config import EngineConfig
from holdfast_coordinator.raft.errors import AdminRefused, EngineFailure
from holdfast_coordinator.raft.storage.datadir import DataDirectory
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim.net.addresses import url_of
from holdfast_jepsen.sim.net.streams import StreamEnd, StreamNetwork, StreamProcess
from holdfast_jepsen.sim.node.message_engine import (
    DATA_DIR,
    RESERVE_BYTES,
    SEGMENT_BYTES,
    InlineCompactor,
)
from holdfast_jepsen.sim.node.observed_guard import ObservedGuard
from holdfast_jepsen.sim.node.observed_journal import ObservedJournal
from holdfast_jepsen.sim.node.simulated_writer import SimulatedWriter
from holdfast_jepsen.sim.node.stores import read_whole_state

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from holdfast_coordinator.raft.core.messages import Message
    from holdfast_coordinator.raft.membership.configuration import Member
    from holdfast_coordinator.raft.ports import Host
    from holdfast_jepsen.sim.net.messages import Network
    from holdfast_jepsen.sim.node.server import Server
    from holdfast_jepsen.sim.world import Actor

SECRET: Final = b"of the simulated cluster"


class StreamEngine(Engine):
    """The product's Raft engine, extended with the simulator's `interfaces.Engine` protocol and invariant checks."""

    process_class: ClassVar[type[Actor]] = StreamProcess
    network_class: ClassVar[type[Network]] = StreamNetwork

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
        process = cast("StreamProcess", self.server.actor)
        process.streams = cast("StreamNetwork", self.server.network)
        with self._patch_resources():
            await super().start()
        if self.server.settings.store is None:
            self._resources.scrubber = None  # see `sim.node.scrub`
        network = cast("Any", self._resources.network)
        self._receive_messages = network.receiver.on_messages
        network.receiver.on_messages = self._receive_checked_messages
        self._send_messages = network.send_messages
        network.send_messages = self._send_checked_messages

    def _patch_resources(self) -> contextlib.AbstractContextManager[object]:
        server = self.server
        open_directory = partial(DataDirectory.open, disk=server.file_system, new_id=server.new_id)
        journal = partial(
            ObservedJournal,
            server=server,
            segment_bytes=SEGMENT_BYTES,
            reserve_bytes=RESERVE_BYTES,
        )
        return mock.patch.multiple(
            resources,
            DataDirectory=SimpleNamespace(open=open_directory),
            Journal=journal,
            WriterThread=partial(SimulatedWriter, server=server),
            RollbackGuard=partial(ObservedGuard, server=server),
            Compactor=InlineCompactor,
            Kernel=server.settings.kernel_class,
        )

    async def _close(self) -> None:
        """Close the engine's resources, unless the process has died and so cannot close anything."""
        if self.server.actor is not None and not self.server.actor.has_crashed:
            await self._close_resources()

    def _fail(self, error: Exception) -> None:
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
            server.invariants.on_send(server, peer, messages)
            self._check_no_resend(peer, messages)
            highest = server.acknowledged_by_term
            for each in messages:
                if type(each) is Ack and each.success:
                    highest[each.term] = max(highest.get(each.term, 0), each.next_index - 1)
            if (half := self.stream_to(peer)) is not None:
                half.messages_in_flight.extend(messages)
            self._send_messages(peer, messages)
            server.pass_crash_point("after send")

    def _receive_checked_messages(self, peer: str, messages: Sequence[Message]) -> None:
        """Check that the received Raft messages are the next ones that the peer sent, and pass them to the Raft engine."""
        server = self.server
        if (half := self.stream_to(peer)) is not None:
            sent = half.other.messages_in_flight
            if list(messages) != [sent.popleft() for _ in messages if sent]:
                server.invariants.report_violation(
                    f"{server.name} hears {messages} from {peer}, which has said something else"
                )
        server.witness.on_messages(peer, messages)
        self._receive_messages(peer, messages)
        server.invariants.after_event(server)

    def begin_snapshot(self) -> None:
        """Start a snapshot of the applied state and compact the log, if compaction is enabled."""
        self._start_admin_request(self.admin.take_snapshot)

    def stream_to(self, peer: str) -> StreamEnd | None:
        """Return this node's end of the stream to a peer, or None if they are not connected."""
        network = cast("Any", self._resources.network)
        connection = None if network is None else network._connections.get(peer)
        return None if connection is None else connection._transport

    def _check_no_resend(self, peer: str, messages: Sequence[Message]) -> None:
        """Report a violation if the leader resends entries that the peer has already acknowledged."""
        for message in messages:
            if type(message) is not Append or not message.entries or not self.is_leader:
                continue
            last = message.prev_index + len(message.entries)
            known = self.status.match_index.get(peer, 0)
            if last <= known:
                self.server.invariants.report_violation(
                    f"{self.node} sends entry {last} to {peer}, which has acknowledged {known}"
                )

    # Operator requests.

    def transfer_leadership(self) -> None:
        """Transfer leadership to another node, if this node is the leader."""
        self._start_admin_request(self.admin.step_down)

    def admit(self, name: str, directory: str) -> None:
        """Admit node `name` with its new data directory, as an operator does after a disk replacement."""
        del directory  # The product's engine learns the directory from the peer.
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

    async def backup(self, wanted: int) -> tuple[int, bytes] | None:
        """Return the last index and the payload of a backup snapshot, or None if the engine refuses the backup."""
        del wanted  # The product's engine chooses the index itself.
        try:
            _, reader = await self.admin.open_backup()
        except AdminRefused:
            return None
        if self.server.needs_repair:
            reader.close()  # whoever downloads a backup verifies it
            return None
        return reader.info.index, read_whole_state(reader, self.server.settings.limits)
