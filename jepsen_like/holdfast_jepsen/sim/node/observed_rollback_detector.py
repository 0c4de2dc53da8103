"""The product's rollback detector, which detects a node that runs on an older copy of its disk, with invariant checks added.

In a handshake, each node presents evidence: the start count, term, vote and log indexes that it last saw from the peer. A peer
whose disk is behind that evidence excludes itself from the cluster. This module checks that:

* A node presents everything that it must remember (see `witness`), and no acknowledgement that the peer did not send.
* The evidence would reveal the smallest loss of each kind, even if the rolled-back peer has since caught up.
* A node whose disk is intact never excludes itself.
* A node on an older copy of its disk completes no handshake. The product promises this only for peers that have evidence of the
  loss, so the simulator breaks the node's connections to other peers until it has excluded itself.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from holdfast_coordinator.raft.membership.evidence import EVIDENCE_FILE, read_evidence
from holdfast_coordinator.raft.membership.rollback import RollbackDetector
from holdfast_coordinator.raft.storage.run_history import Position, Run, RunHistory
from holdfast_coordinator.raft.transport.frames import ConnectionRejected
from holdfast_jepsen.doubles.memory_disk import MemoryDisk
from holdfast_jepsen.sim.node.server import DATA_DIR

if TYPE_CHECKING:
    from collections.abc import Iterator

    from holdfast_coordinator.raft.membership.evidence import Evidence
    from holdfast_coordinator.raft.membership.rollback import RunIntroduction
    from holdfast_jepsen.sim.node.server import Server
    from holdfast_jepsen.sim.node.witness import Promises


class ObservedRollbackDetector(RollbackDetector):
    """The product's detector of disks restored from an older copy, extended to report its mistakes as invariant violations."""

    def __init__(self, *args: Any, server: Server, **options: Any) -> None:
        self._server = server
        self._report = server.invariants.report_violation
        super().__init__(*args, **options)
        server.run_number = self._runs.current.boot

    @property
    def _is_running(self) -> bool:
        engine = self._server.engine
        return engine is not None and engine.failure is None

    def _find_older_copy(self, peer: str, directory: str) -> Server | None:
        other = cast("Server | None", self._server.invariants.servers.get(peer))
        copy = None if other is None else other.older_copy
        return other if copy is not None and copy.directory == directory else None

    def build_introduction(self, peer: str, directory: str) -> RunIntroduction:
        """Build this node's handshake message, and check that it includes all that the node must remember about the peer.

        Raises:
            ConnectionRejected: The peer runs on an older copy of its disk, and this node is not required to know enough to reveal
                that. The error simulates a partition between the two.
        """
        server = self._server
        introduction, promises = super().build_introduction(peer, directory), None
        if not server.is_damaged:
            promises = server.witness.find(peer, directory)
        evidence = introduction.evidence
        if promises is not None and not (evidence and promises.are_covered_by(evidence)):
            self._report(f"{server.name} presents {evidence} to {peer}, but has heard {promises}")
        other = self._find_older_copy(peer, directory)
        if other is not None and not must_refuse(other, promises):
            raise ConnectionRejected("simulated partition")
        return introduction

    def check_self(self, peer: str, theirs: RunIntroduction) -> None:
        """Compare this node's disk with what a peer remembers of it, and report a violation if an intact node deems itself stale.

        What the peer remembers is checked too: it must reveal the smallest data loss, and list only real acknowledgements.
        """
        super().check_self(peer, theirs)
        server = self._server
        if (evidence := theirs.evidence) is not None:
            for wrong in check_smallest_losses(evidence):
                self._report(wrong)
            if evidence.acknowledged > server.acknowledged_by_term.get(evidence.term, 0):
                self._report(f"{peer} presents {evidence}, which {server.name} never acknowledged")
        if not self.is_rolled_back:
            return
        if server.older_copy is not None:
            server.older_copy.is_excluded |= self._is_running
        elif not server.is_damaged:
            self._report(f"{server.name} is intact, but excludes itself on {theirs} from {peer}")

    def on_peer_accepted(self, peer: str, directory: str, theirs: RunIntroduction) -> bool:
        """Record the start count of a peer that has passed the handshake, and return False if the connection must be closed.

        It is a violation if this node runs on an older copy of its disk, or still lists the accepted peer as rolled back.
        """
        server = self._server
        if server.older_copy is not None:
            self._report(f"{server.name} runs on an older copy of its disk, but joins {peer}")
        if not super().on_peer_accepted(peer, directory, theirs):
            return False
        if self.is_refused(peer, directory):
            self._report(f"{server.name} accepts {peer}, but still lists it as rolled back")
        server.witness.on_accepted(peer, directory, theirs.run, self._registry.members)
        return True

    @property
    def stored_commit_index(self) -> int:
        """Return the commit index that the node tells its peers it has stored, and check that this entry is durable."""
        index = super().stored_commit_index
        if index > self._journal.durable_index:
            self._report(f"{self._server.name} reports entry {index}, which its disk lacks")
        return index

    def on_progress_report(self, peer: str, stored_commit_index: int) -> None:
        """Handle a peer's report of the commit index on its disk, and record that this node must now remember it."""
        super().on_progress_report(peer, stored_commit_index)
        if self._is_running:
            self._server.witness.on_progress(peer, stored_commit_index)
            self._check_runs_are_durable()

    def _check_runs_are_durable(self) -> None:
        """Check that the node would still know each peer's start count after a worst-case power loss.

        In the worst case, every byte that an unsynced write was overwriting is destroyed.
        """
        server, spare = self._server, MemoryDisk().open_directory(DATA_DIR)
        spare.create(EVIDENCE_FILE).write(0, server.disk.read_worst_case(DATA_DIR, EVIDENCE_FILE))
        stored = read_evidence(spare)
        for peer, heard in server.witness.by_peer.items():
            kept = stored.get(peer)
            is_lost = kept is None or (kept.directory == heard.directory and kept.run < heard.run)
            if is_lost and not server.is_damaged and peer in self._registry.members:
                self._report(f"a power cut can make {server.name} forget run {heard.run} of {peer}")

    def on_peer_disconnected(self) -> None:
        """Handle a disconnection, and record that all that the node has heard from its peers must now survive a process kill."""
        super().on_peer_disconnected()
        if self._is_running:
            self._server.witness.on_written()


def must_refuse(server: Server, promises: Promises | None) -> bool:
    """Return whether `server`, which runs on an older copy of its disk, must fail its handshake with a peer.

    `promises` is what that peer must remember of the server's start count, vote and log, or None if nothing.
    """
    copy, journal = server.older_copy, server.engine and server.engine.journal
    assert copy is not None
    if copy.is_excluded:
        return True
    if promises is None or not journal:
        return False
    has_voted = journal.getVotedForNodeId() is not None
    return promises.exceed(copy.run_number, journal.getCurrentTerm(), has_voted, journal[-1][1])


def check_smallest_losses(evidence: Evidence) -> Iterator[str]:
    """Test the product's rollback detection on boundary cases, and yield a message for each wrong verdict.

    `evidence` is what a peer remembers of a node's term, vote and log. A node state that matches it must be accepted, and a state
    that is one step behind in a single field must be refused. Real rollbacks lose several things at once, so there one correct
    comparison would hide a mistake in another.
    """
    term, has_voted, committed = evidence.term, evidence.has_voted, evidence.committed
    stored = max(committed, evidence.acknowledged)
    seen = Run(evidence.run, evidence.run_id, Position(0, False, 0))
    caught_up = Position(term + 1, True, stored + 1)
    other_run = Run(seen.boot, b"another id", seen.start)
    if seen.boot and not evidence.find_loss(RunHistory(1, [other_run]), caught_up):
        yield f"{evidence} would accept a node that has had another run in its place"
    for position, is_loss in (
        (Position(term, has_voted, stored), False),
        (Position(term + 1, False, committed), False),
        (Position(term, False, stored), has_voted),
        (Position(term - 1, True, stored), True),
        (Position(term, has_voted, stored - 1), True),
        (Position(term + 1, False, committed - 1), True),
    ):
        restarts = [Run(seen.boot + 1, b"", position), Run(seen.boot + 2, b"", caught_up)]
        for runs, now in (([seen], position), ([seen, *restarts], caught_up)):
            if bool(evidence.find_loss(RunHistory(1, runs), now)) != is_loss:
                yield f"{evidence} would {'accept' if is_loss else 'refuse'} a node at {position}"
