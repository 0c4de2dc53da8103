"""A fake replicated log without Raft, for testing replicated state machines (implementations of `Host`).

All state machines share one list of entries. The test chooses the leader, drops messages and delays nodes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NoReturn

from holdfast.protocol.cluster.node_report import BacklogStatus, TimingStatus
from holdfast_coordinator.raft.errors import AdminRefused
from holdfast_coordinator.raft.membership.configuration import Member
from holdfast_coordinator.raft.ports import UNFINISHED, Host, StorageStatus


class ScriptedEngine:
    """A fake Raft engine that connects one node's state machine to a `ScriptedLog`, a shared log that the test controls."""

    match_index: Mapping[str, int] = {}
    rejection_counts: Mapping[str, int] = {}
    timeout_counts: Mapping[str, int] = {}
    dropped_message_counts: Mapping[str, int] = {}
    storage_status = StorageStatus()
    members_index = 0

    def __init__(self, log: ScriptedLog, name: str, host: Host) -> None:
        self.log = log
        self.name = name
        self.host = host
        self.boot_number = 1
        self.moved: dict[str, tuple[str, int]] = {}
        self.refused: dict[str, str] = {}
        self.applied_index = 0
        self.timing = TimingStatus()
        self.backlog = BacklogStatus()
        self.snapshot_age = None
        self.paused_nodes: frozenset[str] = frozenset()
        self.leader_commit_index: int | None = None
        self.members: tuple[Member, ...] = ()
        self.status = self.admin = self

    @property
    def is_leader(self) -> bool:
        """Return whether the test has made this node the leader."""
        return self.log.leader == self.name

    @property
    def term(self) -> int:
        """Return the current term of the shared log."""
        return self.log.term

    @property
    def last_index(self) -> int:
        """Return the index of the last log entry."""
        return len(self.log.entries)

    @property
    def commit_index(self) -> int:
        """Return the index of the last committed log entry."""
        return self.log.committed

    @property
    def connected_peers(self) -> frozenset[str]:
        """Return the names of all other nodes attached to the shared log."""
        return frozenset(self.log.engines) - {self.name}

    def set_paused_nodes(self, names: frozenset[str]) -> None:
        """Record the paused nodes, which has no effect on the shared log."""
        self.paused_nodes = names

    async def start(self) -> None:
        """Start the fake engine, which has nothing to open."""

    async def stop(self) -> None:
        """Stop the fake engine, which has nothing to close."""

    async def _refuse_command(self, *_: object) -> NoReturn:
        """Refuse an operator's command: the test chooses the leader and the members, and there are no disks or snapshots."""
        raise AdminRefused("conflict", "a scripted log does not support operator commands")

    step_down = add_member = remove_member = replace_node = open_backup = _refuse_command

    def update_peer_address(
        self, name: str, address: tuple[str, int], http: str = "", epoch: int = 0
    ) -> None:
        """Record a peer's new address for the test to inspect."""
        self.moved[name] = address

    def refuse_older_peer(self, peer: str, release: str) -> None:
        """Record the refused peer's release for the test to inspect."""
        self.refused[peer] = release

    def on_peer_limits(self, peer: str, encoded: bytes) -> None:
        """Ignore a peer's initial limits, because all nodes have the same."""

    def request_round(self) -> None:
        """Append the leader's pending entries immediately."""
        self.log.append_pending_entries()

    def confirm_read(self, on_confirmed: Callable[[], None]) -> bool:
        """Confirm no read, so that every operation goes through the log."""
        return False

    def send_to_peer(self, peer: str, payload: bytes) -> bool:
        """Queue an application message for the next `ScriptedLog.deliver_messages`."""
        self.log.messages.append((self.name, peer, payload))
        return True


class ScriptedLog:
    """A shared fake log whose elections, deliveries and commits a test triggers explicitly.

    Call `attach_host` for each host, `elect` a leader, then `deliver_append_and_apply` until nothing changes. Nodes in `frozen`
    neither receive messages nor apply entries.
    """

    def __init__(self) -> None:
        self.entries: list[tuple[int, bytes]] = []
        self.committed = 0
        self.term = 0
        self.leader: str | None = None
        self.messages: list[tuple[str, str, bytes]] = []
        self.engines: dict[str, ScriptedEngine] = {}
        self.frozen: set[str] = set()

    def attach_host(self, name: str, host: Host) -> ScriptedEngine:
        """Connect the state machine `host` to the shared log as node `name`, and return its fake Raft engine."""
        self.engines[name] = ScriptedEngine(self, name, host)
        return self.engines[name]

    def elect(self, leader: str | None) -> None:
        """Start the next term with the given leader, or with none, and notify every node that is not frozen."""
        self.term += 1
        self.leader = leader
        for name in sorted(self.engines):
            if name not in self.frozen:
                self.engines[name].leader_commit_index = None
                self.engines[name].host.on_leader_change(leader, self.term)

    def append_pending_entries(self) -> None:
        """Append the leader's pending entries to the log."""
        if self.leader is None or self.leader in self.frozen:
            return
        while (payload := self.engines[self.leader].host.next_entry_payload(self.term)) is not None:
            self.entries.append((self.term, payload))

    def deliver_messages(self) -> None:
        """Deliver the queued application messages, dropping those for frozen nodes."""
        messages, self.messages = self.messages, []
        for sender, receiver, payload in messages:
            if receiver not in self.frozen:
                self.engines[receiver].host.on_message(sender, payload)

    def commit_and_apply(self) -> None:
        """Commit all entries, and apply them on every node that is not frozen."""
        self.committed = len(self.entries)
        for name in sorted(self.engines):
            engine = self.engines[name]
            if self.leader is not None and name not in self.frozen:
                engine.leader_commit_index = self.committed
            while name not in self.frozen and engine.applied_index < self.committed:
                term, payload = self.entries[engine.applied_index]
                engine.applied_index += 1
                if engine.host.apply(engine.applied_index, term, payload) is UNFINISHED:
                    engine.applied_index -= 1  # the entry continues in the next step
                    break

    def deliver_append_and_apply(self) -> None:
        """Deliver messages, append proposals and apply entries, once each."""
        self.deliver_messages()
        self.append_pending_entries()
        self.commit_and_apply()
