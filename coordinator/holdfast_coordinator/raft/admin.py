"""Operator commands: leadership transfer, membership changes, disk replacement and backups.

Any node accepts a command, forwards it to the leader if necessary, and waits until the result shows in its own state. A result that
does not show in time is reported as unknown, never as a refusal. A repeated request to change the members or to admit a
directory has no second effect.
The leader's rules are in `core.leadership_transfer` and in the `membership` package.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any, cast

from holdfast.protocol.cluster.advice import LOST_QUORUM_ADVICE
from holdfast_coordinator.raft.core import messages
from holdfast_coordinator.raft.core.kernel import Kernel
from holdfast_coordinator.raft.errors import AdminRefused, EngineFailure
from holdfast_coordinator.raft.membership.configuration import Member
from holdfast_coordinator.raft.membership.peers import ROLLED_BACK, PeerRegistry, explain_refusal
from holdfast_coordinator.raft.resources import EngineResources
from holdfast_coordinator.raft.scheduler import RoundScheduler
from holdfast_coordinator.raft.snapshot import snapshots
from holdfast_coordinator.raft.snapshot.backup_reader import BackupReader

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from holdfast_coordinator.raft.core.messages import Message


STEP_DOWN_TIMEOUT_SECONDS = 2.0
"""Time to wait for a new leader: enough for a leadership transfer or one election."""

COMMIT_TIMEOUT_SECONDS = 3.0
"""Time to wait for a quorum to commit a membership change or a disk replacement."""

BACKUP_SYNC_TIMEOUT_SECONDS = 3.0
"""Time that a backup waits for the applied entries to become durable on this node."""

BACKUP_TRIES = 3
"""The maximum number of snapshots for one backup; a snapshot that is already in progress may cover too few entries."""


class AdminCommands:
    """Executor of operator commands on one node.

    A command that cannot be completed raises `AdminRefused`.
    """

    def __init__(
        self,
        resources: EngineResources,
        scheduler: RoundScheduler,
        fail: Callable[[Exception], None],
    ) -> None:
        self._node = resources.config.node
        self._resources = resources
        self._scheduler = scheduler
        self._wait_until = scheduler.wait_until
        self._fail = fail
        self._request_number = 0

    def begin_founding(self, registry: PeerRegistry) -> None:
        """Start bootstrapping a new cluster, and disconnect all peers so that new handshakes announce the bootstrap."""
        with self._stop_engine_on_failure():
            registry.begin_founding()
        if (network := self._resources.network) is not None:
            network.disconnect_all()
        self._scheduler.schedule_round()

    async def step_down(self) -> str:
        """Make the leader transfer its leadership, and return the new leader's name.

        Client requests wait during the transfer; none is refused because of it.
        """
        kernel, leader = self._require_leader("step down")
        if not kernel.is_leader:
            self._send_to_leader(leader, messages.LeadershipTransferRequest(kernel.term))
        elif not kernel.transfer_leadership():
            raise AdminRefused("conflict", "cannot step down: no other voter is connected")
        self._scheduler.schedule_round()
        if not await self._wait_until(
            lambda: self._leader not in (None, leader), STEP_DOWN_TIMEOUT_SECONDS
        ):
            raise AdminRefused(
                "unknown", f"timed out waiting for {leader} to step down; check the cluster status"
            )
        return self._leader or ""

    async def hand_over_leadership(self, seconds: float) -> bool:
        """Transfer leadership before a shutdown, and return whether this node no longer leads."""
        kernel = self._scheduler.running_kernel
        if kernel is None or not kernel.is_leader:
            return True
        if not kernel.transfer_leadership():
            return False
        self._scheduler.schedule_round()

        def has_transfer_ended() -> bool:
            return self._leader not in (None, self._node) or not kernel.is_transferring_leadership

        return await self._wait_until(has_transfer_ended, seconds) and not kernel.is_leader

    async def replace_node(self, name: str) -> None:
        """Admit the new data directory of node `name`, and wait until the admit entry is committed."""
        is_rolled_back = self._resources.refused_directories.get(name) == ROLLED_BACK
        if is_rolled_back and (name == self._node or self._leader is not None):
            raise AdminRefused("conflict", explain_refusal(name, ROLLED_BACK))
        kernel, leader = self._require_leader(f"replace {name}", f". {LOST_QUORUM_ADVICE}")
        registry, network = self._resources.registry, self._resources.network
        assert registry is not None  # noqa: S101
        if name == self._node or (network is not None and name in network.connected_peers):
            raise AdminRefused(
                "conflict",
                f"{name} is running with its registered data directory; there is nothing to replace",
            )
        directory = registry.refused.get(name)
        if directory is None:
            raise AdminRefused(
                "conflict",
                f"{name} has not connected with a new data directory since {self._node} started; "
                f"start {name} with its new directory first, then retry",
            )
        with self._stop_engine_on_failure():
            is_proposed = kernel.propose_new_directory(name, directory)
        if not is_proposed:
            if kernel.is_leader:
                raise AdminRefused("conflict", "a membership change is in progress; retry shortly")
            self._send_to_leader(leader, messages.AdmitDirectoryRequest(name, directory))
        self._scheduler.schedule_round()

        def is_admitted() -> bool:
            known = registry.known.get(name)
            return known is not None and known.directory == directory

        if not await self._wait_until(is_admitted, COMMIT_TIMEOUT_SECONDS):
            self._raise_if_round_failed()
            raise AdminRefused(
                "unknown",
                f"{name} is not admitted yet: the other nodes must form a quorum; retry shortly",
            )

    async def add_member(self, member: Member) -> None:
        """Add a member as a learner, which becomes a voter once it has caught up."""
        await self._change_members(member, adds=True)

    async def remove_member(self, name: str) -> None:
        """Remove a member from the cluster, after a leadership transfer if that member is the leader."""
        if self._leader == name:
            await self.step_down()

            def has_new_leader_committed() -> bool:
                kernel = self._scheduler.running_kernel
                return kernel is not None and kernel.leader_commit_index is not None

            # A new leader refuses membership changes until an entry of its own term is committed.
            await self._wait_until(has_new_leader_committed, COMMIT_TIMEOUT_SECONDS)
        await self._change_members(Member(name), adds=False)

    async def _change_members(self, member: Member, *, adds: bool) -> None:
        """Add or remove a member, and wait until this node has applied the change."""
        kernel, leader = self._require_leader("change the members")
        if kernel.is_leader:
            with self._stop_engine_on_failure():
                kernel.change_members(adds=adds, member=member)
            self._scheduler.schedule_round()
        else:
            await self._forward_membership_change(kernel, leader, member, adds=adds)

        def is_change_applied() -> bool:
            configuration = kernel.latest_membership
            is_member = member.name in configuration.names
            return is_member == adds and configuration.index <= kernel.applied_index

        if not await self._wait_until(is_change_applied, COMMIT_TIMEOUT_SECONDS):
            self._raise_if_round_failed()
            outcome = "added" if adds else "removed"
            raise AdminRefused(
                "unknown",
                f"timed out waiting for {member.name} to be {outcome}; check the member list, then retry",
            )

    async def take_snapshot(self) -> snapshots.SnapshotInfo | None:
        """Take a snapshot now. Return None if no entry was applied since the last one, if it failed, or if snapshots are off."""
        compactor = self._resources.compactor
        return None if compactor is None else await compactor.take_snapshot_now()

    async def open_backup(self) -> tuple[bytes, BackupReader]:
        """Return the header and a payload reader of a snapshot that covers every applied entry."""
        resources, kernel = self._resources, self._scheduler.running_kernel
        store, journal = resources.snapshots, resources.journal
        if kernel is None or store is None or journal is None:
            raise AdminRefused("no_leader", f"{self._node} is not running; try another node")
        if resources.scrubber is not None and resources.snapshot_index >= kernel.applied_index:
            try:
                await resources.scrubber.scrub_snapshot_file()  # no new snapshot will replace it
            except OSError as error:
                detail = f"{self._node} cannot read its snapshot ({error}); try another node"
                raise AdminRefused("conflict", detail) from error
        applied = kernel.applied_index
        await self._wait_until(
            lambda: journal.durable_index >= applied, BACKUP_SYNC_TIMEOUT_SECONDS
        )
        for _ in range(BACKUP_TRIES):
            if resources.snapshot_index >= applied:
                break
            await self.take_snapshot()
        if kernel.damage is not None:
            raise AdminRefused("no_leader", f"{self._node} serves no clients: {kernel.damage}")
        if (info := store.newest) is None or info.index < applied:
            detail = f"{self._node} could not take a snapshot; check its log, or try another node"
            raise AdminRefused("conflict", detail)
        header = snapshots.SnapshotHeader(
            info,
            resources.config.cluster,
            installed=False,
            has_attachments=store.attached_bytes > 0,
        )
        return snapshots.encode_header(header), BackupReader(store, info)

    async def _forward_membership_change(
        self, kernel: Kernel, leader: str, member: Member, *, adds: bool
    ) -> None:
        """Send a membership change to the leader, and wait until the leader appends or refuses it."""
        self._request_number += 1
        number, responses = self._request_number, kernel.change_responses
        self._send_to_leader(leader, messages.MemberChangeRequest(number, adds, member))
        responses[number] = None
        try:
            await self._wait_until(lambda: responses[number] is not None, COMMIT_TIMEOUT_SECONDS)
        finally:
            response = responses.pop(number)
        if response is None:
            detail = f"leader {leader} did not respond in time; check the member list, then retry"
            raise AdminRefused("unknown", detail)
        if response.code:
            raise AdminRefused(cast("Any", response.code), response.detail)

    @property
    def _leader(self) -> str | None:
        kernel = self._scheduler.running_kernel
        return None if kernel is None else kernel.leader

    def _require_leader(self, action: str, advice: str = "") -> tuple[Kernel, str]:
        kernel = self._scheduler.running_kernel
        if kernel is None or kernel.leader is None:
            raise AdminRefused(
                "no_leader", f"cannot {action}: there is no leader; retry later{advice}"
            )
        return kernel, kernel.leader

    def _send_to_leader(self, leader: str, message: Message) -> None:
        network = self._resources.network
        if network is None or leader not in network.connected_peers:
            raise AdminRefused("no_leader", f"leader {leader} cannot be reached; retry later")
        network.send_messages(leader, [message])

    def _raise_if_round_failed(self) -> None:
        if (failure := self._scheduler.failure) is not None:
            raise AdminRefused("unknown", f"{self._node} has stopped: {failure}") from failure

    @contextlib.contextmanager
    def _stop_engine_on_failure(self) -> Iterator[None]:
        """Stop the engine if a command fails to change the journal or the peer registry, which it does outside a round."""
        try:
            yield
        except EngineFailure as failure:
            self._fail(failure)
            raise AdminRefused("unknown", f"{self._node} has stopped: {failure}") from failure
