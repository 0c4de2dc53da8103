"""The product's on-disk Raft log (journal), with invariant checks, crash injection and a simulated duration for each sync.

The instrumentation never changes data or adds a sync, so that a missing sync in the product is detected.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from holdfast_coordinator.raft.core.message_filter import has_entry
from holdfast_coordinator.raft.snapshot.snapshots import parse_snapshot_index
from holdfast_coordinator.raft.storage.journal import Journal
from holdfast_coordinator.raft.storage.vote import VOTE_FILE, VoteFile

if TYPE_CHECKING:
    from holdfast_jepsen.sim.node.server import Server


class ObservedJournal(Journal):
    """A journal that reports appends, truncations and commits to the invariant checker, and verifies each sync."""

    def __init__(self, directory: Any, *, server: Server, **options: Any) -> None:
        self._invariants = server.invariants
        self._server = server
        disk, path = server.disk, directory.files.key
        self._directory_entries = disk._seen.names[path], disk._safe.names[path]
        """The directory's entries as the process sees them, and as they are durably stored."""
        self._is_trimming = False
        """Whether a dropped log prefix is still on the disk. The next sync completes the trim."""
        super().__init__(directory, **options)
        self._check_durable(0)

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Append an entry to the log, and report it to the invariant checker. An injected crash may come before or after."""
        self._server.pass_crash_point("before append")
        super().add(command, idx, term)
        previous = self[-2][2] if len(self) > 1 else None
        self._invariants.on_append(self._server.name, idx, term, command, previous)
        self._server.pass_crash_point("after append")

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        """Set the commit index, and report a change to the checker first."""
        if raftCommitIndex != self._commit_index:
            self._invariants.on_commit_index(self._server.name, self)
        super().setRaftCommitIndex(raftCommitIndex)

    def deleteEntriesFrom(self, entryFrom: int) -> None:
        """Truncate the log from position `entryFrom`, and report each removed entry to the checker."""
        for _, index, term in self[entryFrom:]:
            self._invariants.on_truncate(self._server.name, index, term)
        super().deleteEntriesFrom(entryFrom)

    def clear(self) -> None:
        """Discard the log. Report a violation if it holds the newest snapshot's last entry, because Raft must then keep it."""
        store = None if self._server.engine is None else self._server.engine.store
        if (
            len(self)
            and store
            and (newest := store.newest)
            and has_entry(self, newest.index, newest.term)
        ):
            self._invariants.report_violation(
                f"{self._server.name} discards a log that continues the snapshot of entry {newest.index}"
            )
        super().clear()

    def deleteEntriesTo(self, entryTo: int) -> None:
        """Drop the log prefix before position `entryTo`. An injected crash may come just before."""
        self._server.pass_crash_point("before journal trim")
        super().deleteEntriesTo(entryTo)
        self._is_trimming = True

    def sync(self) -> None:
        """Sync the journal, and report a violation if it has left the term or the vote unwritten."""
        super().sync()
        if (self._term, self._vote) != self._vote_on_disk:
            self._invariants.report_violation(
                f"{self._server.name} has synced without writing its vote in term {self._term}"
            )

    def _rewrite_vote(self) -> None:
        super()._rewrite_vote()
        stored = VoteFile(self._files.open(VOTE_FILE), self._directory_id)
        stored._load(VOTE_FILE)
        if (stored.term, stored.voted_for) != self._vote_on_disk:
            self._invariants.report_violation(f"{self._server.name} has rewritten another vote")

    def _write_pending_changes(self) -> None:
        self._check_snapshot_precedes_log()
        self._server.pass_crash_point("before sync")
        before, begin = self._file, self._offset
        super()._write_pending_changes()
        self._server.block_for(self._server.settings.sync_ns * self._server.sync_slowdown)
        self._check_durable(begin if self._file is before else 0)
        self._server.pass_crash_point("after sync")
        if self._is_trimming:
            self._is_trimming = False
            self._server.pass_crash_point("after journal trim")

    def _check_snapshot_precedes_log(self) -> None:
        """Report a violation if the log that is about to be written begins after the newest durable snapshot."""
        first = self[0][1] if len(self) else 0
        _, safe_names = self._directory_entries
        newest = max(map(parse_snapshot_index, safe_names))
        if first > max(1, newest) and not self._server.has_store_damage:
            self._invariants.report_violation(
                f"{self._server.name} writes a log from entry {first}, and no durable snapshot reaches that far"
            )

    def _check_durable(self, begin: int) -> None:
        """Report a violation unless the segment from offset `begin`, the vote file and both directory entries are durable."""
        seen, safe = self._server.disk._seen.bytes, self._server.disk._safe.bytes
        names, safe_names = self._directory_entries
        for file, first, last in (
            (self._current_segment_file, begin, self._offset),
            (self._opened_vote_file._file, 0, None),
        ):
            if (inode := names.get(file.name)) is None:
                continue  # a fault has removed the file
            written, kept = seen[inode][first:last], safe.get(inode, b"")[first:last]
            if written != kept or not safe_names.get(file.name) == inode == cast("Any", file).inode:
                self._invariants.report_unsynced_file(self._server.name, file.name)
