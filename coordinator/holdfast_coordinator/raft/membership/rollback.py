"""Detection of a data directory that was replaced by an older copy of itself, such as a VM snapshot.

The copy has the registered id, but has forgotten acknowledgements and votes:

    time 0  F's directory is copied
    time 1  L and F acknowledge entry E, which commits it; G is down
    time 2  L dies, and F starts from the copy
    time 3  G is elected with the vote of F, and E is lost

* Every node keeps evidence of how far each peer has come (`evidence`), and presents it to that peer in the handshake, before
  any Raft message. The peer compares it with its runs (`storage.run_history`), term, vote and log.
* A node that finds a loss stores that in its `rolled-back` file and closes all connections. It then fails every handshake, so
  the evidence of one peer excludes it everywhere.
* Evidence consists only of what the peer had synced before sending it, and of what Raft never takes back. A crash, a power
  cut or a truncation by a new leader therefore cannot look like a rollback.
* A clone shares the directory id of its original. While the original is live, a peer presents its evidence to the clone,
  but neither accepts it nor reads its verdict (`transport.peer_connection`).
* A version without this handshake supplies no evidence and receives none. Only a leader notices its rollback, by a rejected
  append (`core.replication`).
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

import msgspec

from holdfast_coordinator.raft.core.messages import Ack, Append, TermNotice, Vote, VoteRequest
from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.membership.evidence import Count, Evidence, EvidenceFile
from holdfast_coordinator.raft.membership.peers import ROLLED_BACK, explain_refusal
from holdfast_coordinator.raft.storage.disk import RewritableFile, read_file, replace_file
from holdfast_coordinator.raft.storage.run_history import RUNS_FILE, Position, Run, record_run

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from holdfast_coordinator.raft.core.kernel import Kernel
    from holdfast_coordinator.raft.core.messages import Message
    from holdfast_coordinator.raft.membership.peers import PeerRegistry
    from holdfast_coordinator.raft.storage.datadir import DataDirectory
    from holdfast_coordinator.raft.storage.journal import Journal

log = logging.getLogger("holdfast_coordinator.raft.engine")

MARKER_FILE: Final = "rolled-back"


class RunIntroduction(msgspec.Struct, array_like=True, frozen=True):
    """A node's current run and its evidence about the receiver, sent in the handshake.

    `has_lost_entries` is set if the sender, as leader, found that the receiver's directory lacks entries that it acknowledged.
    """

    run: Count
    run_id: bytes
    evidence: Evidence | None = None
    has_lost_entries: bool = False


class RollbackDetector:
    """Component that collects evidence about the peers, and checks this node against theirs.

    After construction, a disk error stops the engine through `fail`.
    """

    def __init__(
        self,
        directory: DataDirectory,
        registry: PeerRegistry,
        journal: Journal,
        kernel: Kernel,
        *,
        run_id: bytes,
        disconnect_all: Callable[[], None],
        fail: Callable[[Exception], None],
    ) -> None:
        """Record a new run of the data directory, or raise `EngineFailure`."""
        self._files = files = directory.files
        self._registry = registry
        self._journal = journal
        self._kernel = kernel
        self._disconnect_all = disconnect_all
        self._fail = fail
        try:
            self._runs = record_run(files, Run(directory.boot, run_id, self._position))
            self._file = EvidenceFile(files)
            if MARKER_FILE in files.list_files():
                stored = read_file(files, MARKER_FILE).decode(errors="replace").strip()
                self._exclude_self(stored or "a peer has seen a later state")
        except OSError as error:
            raise self._build_disk_failure(error) from error
        self._evidence = self._file.by_peer

    @property
    def is_rolled_back(self) -> bool:
        """Whether this node's own data directory is known to be rolled back."""
        return self._registry.is_self_rolled_back

    @property
    def rolled_back_nodes(self) -> set[str]:
        """The members, this node included, whose registered data directory is known to be rolled back."""
        registry = self._registry
        found = {
            peer
            for peer, known in registry.known.items()
            if peer in registry.members and self.is_refused(peer, known.directory)
        }
        return found | {registry.node} if self.is_rolled_back else found

    def is_refused(self, peer: str, directory: str) -> bool:
        """Return whether this data directory of a peer is known to be rolled back."""
        evidence = self._find_evidence(peer, directory)
        has_lost_entries = self._registry.has_lost_entries(peer, directory)
        return has_lost_entries or (evidence is not None and evidence.is_refused)

    def list_rewritable_files(self) -> list[RewritableFile]:
        """Return the `runs` file, which lists this node's starts, for the background checksum scan to verify and rewrite it."""
        return [RewritableFile.with_contents(self._files, RUNS_FILE, self._runs.encode())]

    # Handshake.

    def build_introduction(self, peer: str, directory: str) -> RunIntroduction:
        """Return this node's run, and its evidence about the data directory that `peer` presents."""
        return RunIntroduction(
            self._runs.current.boot,
            self._runs.current.id,
            self._find_evidence(peer, directory),
            self._registry.has_lost_entries(peer, directory),
        )

    def check_self(self, peer: str, theirs: RunIntroduction) -> None:
        """Compare this node with a peer's evidence, and exclude it from the cluster if it has lost anything."""
        loss = theirs.evidence and theirs.evidence.find_loss(self._runs, self._position)
        if not loss and theirs.has_lost_entries:
            loss = "an acknowledgement of log entries that the directory lacks"
        if not loss or self.is_rolled_back:
            return
        cause = f"{peer} has seen {loss}"
        self._exclude_self(cause)
        try:
            replace_file(self._files, MARKER_FILE, f"{cause}\n".encode())
        except OSError as error:
            self._fail(self._build_disk_failure(error))
        if self._kernel.latest_membership.voters == {self._registry.node}:
            # The copy predates the other voters, so disconnecting would not end its leadership.
            self._fail(EngineFailure(explain_refusal(self._registry.node, ROLLED_BACK)))

    def on_peer_rolled_back(self, peer: str, directory: str) -> None:
        """Record that a peer's handshake showed a rollback."""
        known = self._registry.known.get(peer)
        if known is None or known.directory != directory:
            return
        evidence = self._find_or_add_evidence(peer, directory)
        if not evidence.is_refused:
            evidence.is_refused = True
            self._save(sync=True)

    def on_peer_accepted(self, peer: str, directory: str, theirs: RunIntroduction) -> bool:
        """Record the run of a peer that passed the handshake; return False if the connection must be closed."""
        evidence = self._find_or_add_evidence(peer, directory)
        if theirs.run < evidence.run:
            return False  # a delayed handshake of a process that has been succeeded
        if (evidence.run, evidence.is_refused) == (theirs.run, False):
            return True
        evidence.run, evidence.run_id, evidence.is_refused = theirs.run, theirs.run_id, False
        return self._save(sync=True)

    # Established connections.

    @property
    def stored_commit_index(self) -> int:
        """The index of the last committed entry on this node's disk."""
        return min(self._kernel.commit_index, self._journal.durable_index)

    def observe_messages(self, peer: str, messages: Sequence[Message]) -> None:
        """Collect, in memory, what a peer's Raft messages prove about its disk."""
        evidence = self._evidence.get(peer)
        if evidence is None:
            return  # the peer was removed
        for message in messages:
            if type(message) is Append:
                stored_index = message.commit_index - message.unstored_commits
                evidence.committed = max(evidence.committed, stored_index)
                if message.term > evidence.term:
                    evidence.advance_term(message.term)
            elif type(message) is Ack:
                is_current = message.term == evidence.term or evidence.advance_term(message.term)
                if is_current and message.success and message.next_index > evidence.acknowledged:
                    evidence.acknowledged = message.next_index - 1
            elif isinstance(message, Vote | VoteRequest):
                if evidence.advance_term(message.term):
                    evidence.has_voted = True
                    self._save(sync=False)
            elif isinstance(message, TermNotice):
                evidence.advance_term(message.term)

    def on_progress_report(self, peer: str, stored_commit_index: int) -> None:
        """Record a peer's periodic report, and write the evidence collected since the previous one."""
        if (evidence := self._evidence.get(peer)) is not None:
            evidence.committed = max(evidence.committed, stored_commit_index)
            self._save(sync=False)

    def on_peer_disconnected(self) -> None:
        """Write the evidence collected since a disconnected peer's last report."""
        self._save(sync=False)

    def close(self) -> None:
        """Sync the evidence before the node stops."""
        self._save(sync=True)

    # Helpers.

    @property
    def _position(self) -> Position:
        journal = self._journal
        has_voted = journal.getVotedForNodeId() is not None
        return Position(journal.getCurrentTerm(), has_voted, self._kernel.last_index)

    def _find_evidence(self, peer: str, directory: str) -> Evidence | None:
        evidence = self._evidence.get(peer)
        return evidence if evidence is not None and evidence.directory == directory else None

    def _find_or_add_evidence(self, peer: str, directory: str) -> Evidence:
        if (evidence := self._find_evidence(peer, directory)) is None:
            for removed in self._evidence.keys() - self._registry.members:
                del self._evidence[removed]
            evidence = self._evidence[peer] = Evidence(directory)
        return evidence

    def _exclude_self(self, cause: str) -> None:
        self._registry.is_self_rolled_back = True
        advice = explain_refusal(self._registry.node, ROLLED_BACK)
        log.error("this node is refused, because %s: %s", cause, advice)
        self._disconnect_all()

    def _save(self, *, sync: bool) -> bool:
        try:
            self._file.save(sync=sync)
        except OSError as error:
            self._fail(self._build_disk_failure(error))
            return False
        return True

    def _build_disk_failure(self, error: OSError) -> EngineFailure:
        return EngineFailure(
            f"data directory {self._files.path} cannot be used: {error}; check its permissions and free space"
        )
