"""The product's rollback guard, instrumented to check its evidence and its verdicts.

* A node presents all the evidence that it must have (`witness`), and no acknowledgement that the peer did not send.
* Presented evidence would expose the smallest loss of each kind, also after catching up.
* A node whose disk is intact never excludes itself.
* An older copy of a data directory completes no handshake. The product promises this only for peers with evidence, so the
  copy's connections to other peers break until it has excluded itself.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from holdfast_coordinator.raft.membership.evidence import EVIDENCE_FILE, read_evidence
from holdfast_coordinator.raft.membership.rollback import RollbackGuard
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


class ObservedGuard(RollbackGuard):
    """A rollback guard that reports to its server's witness and to the invariant checker."""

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
        """Check the evidence that the node presents, or raise `ConnectionRejected` if it need not expose an older copy."""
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
        """Check that the node excludes itself only if it has lost data."""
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
        """Check that an older copy accepts no peer and that an accepted peer is not listed as refused, and record its run."""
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
        """Return the index that the node reports to its peers, and check that its disk has that entry."""
        index = super().stored_commit_index
        if index > self._journal.durable_index:
            self._report(f"{self._server.name} reports entry {index}, which its disk lacks")
        return index

    def on_progress_report(self, peer: str, stored_commit_index: int) -> None:
        """Pass a peer's report to the guard and to the witness."""
        super().on_progress_report(peer, stored_commit_index)
        if self._is_running:
            self._server.witness.on_progress(peer, stored_commit_index)
            self._check_runs_are_durable()

    def _check_runs_are_durable(self) -> None:
        """Check that the peers' runs would survive a power cut that destroys whatever the unsynced writes overwrite."""
        server, spare = self._server, MemoryDisk().open_directory(DATA_DIR)
        spare.create(EVIDENCE_FILE).write(0, server.disk.read_worst_case(DATA_DIR, EVIDENCE_FILE))
        stored = read_evidence(spare)
        for peer, heard in server.witness.by_peer.items():
            kept = stored.get(peer)
            is_lost = kept is None or (kept.directory == heard.directory and kept.run < heard.run)
            if is_lost and not server.is_damaged and peer in self._registry.members:
                self._report(f"a power cut can make {server.name} forget run {heard.run} of {peer}")

    def on_peer_disconnected(self) -> None:
        """Pass a disconnection to the guard and to the witness."""
        super().on_peer_disconnected()
        if self._is_running:
            self._server.witness.on_written()


def must_refuse(server: Server, promises: Promises | None) -> bool:
    """Return whether the older copy on which `server` runs must fail a handshake with a peer that has heard `promises`."""
    copy, journal = server.older_copy, server.engine and server.engine.journal
    assert copy is not None
    if copy.is_excluded:
        return True
    if promises is None or not journal:
        return False
    has_voted = journal.getVotedForNodeId() is not None
    return promises.exceed(copy.run_number, journal.getCurrentTerm(), has_voted, journal[-1][1])


def check_smallest_losses(evidence: Evidence) -> Iterator[str]:
    """Yield a message for each position, at or one step behind `evidence`, that the product would judge wrongly.

    Real rollbacks lose several things at once, so one comparison hides a mistake in another.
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
