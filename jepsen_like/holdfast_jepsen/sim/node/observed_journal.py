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
    from holdfast_coordinator.raft.storage.journal_files import JournalChange
    from holdfast_coordinator.raft.storage.writer import JournalWrite
    from holdfast_jepsen.sim.node.server import Server


class ObservedJournal(Journal):
    """A journal that reports appends, truncations and commits to the invariant checker, and verifies each sync."""

    def __init__(self, directory: Any, *, server: Server, **options: Any) -> None:
        self._invariants = server.invariants
        self._server = server
        disk, path = server.disk, directory.files.key
        self._directory_entries = disk._seen.names[path], disk._safe.names[path]
        """The directory's entries as the process sees them, and as they are durably stored."""
        super().__init__(directory, **options)
        self._stored_terms = {index: term for _, index, term in self}
        """The term of the entry that was last written at each index."""
        files = cast("Any", self.files)
        self._write_files, files.write = files.write, self._write_checked
        self._rewrite_vote, files._rewrite_vote = files._rewrite_vote, self._rewrite_checked_vote
        self._check_durable(0)

    def _report(self, what: str) -> None:
        self._invariants.report_violation(f"{self._server.name} {what}")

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
        newest = store.newest if store else None
        if len(self) and newest and has_entry(self, newest.index, newest.term):
            self._report(f"discards a log that continues the snapshot of entry {newest.index}")
        super().clear()

    def deleteEntriesTo(self, entryTo: int) -> None:
        """Drop the log prefix before position `entryTo`. An injected crash may come just before."""
        self._server.pass_crash_point("before journal trim")
        super().deleteEntriesTo(entryTo)

    def start_write(self, *, in_place: bool) -> None:
        """Start a write, and report a violation if the journal then has no write for a changed term or vote."""
        super().start_write(in_place=in_place)
        if self.write_in_flight is None and (self._term, self._vote) != self.files.vote:
            self._report(f"has synced without writing its vote in term {self._term}")

    def finish_write(self, *, waits: bool = False) -> JournalWrite | None:
        """Count a write that has ended, and report a violation if it counts for an entry that it has not stored."""
        write = super().finish_write(waits=waits)
        if write is not None and self and (index := self.durable_index) >= self[0][1]:
            is_stored = index < self.files.next_index and has_entry(
                self, index, self._stored_terms[index]
            )
            if not is_stored:
                self._report(f"takes entry {index} for durable, and has written another")
        return write

    def _rewrite_checked_vote(self) -> None:
        self._rewrite_vote()
        stored = VoteFile(self.files._files.open(VOTE_FILE), self.files._directory_id)
        stored._load(VOTE_FILE)
        if (stored.term, stored.voted_for) != self.files.vote:
            self._report("has rewritten another vote")

    def _write_checked(self, change: JournalChange) -> None:
        server, files = self._server, self.files
        self._check_snapshot_precedes_log(change)
        server.pass_crash_point("before sync")
        before, begin = files._file, files._offset
        is_trim = change.first_index > files.first_index and not change.reset
        self._write_files(change)
        for _, index, term in change.entries:
            self._stored_terms[index] = term
        if server.writer_syncs is None:
            server.block_for(server.write_ns)
        self._check_durable(begin if files._file is before else 0)
        server.pass_crash_point("after sync")
        if is_trim:
            server.pass_crash_point("after journal trim")

    def _check_snapshot_precedes_log(self, change: JournalChange) -> None:
        """Report a violation if the log that is about to be written begins after the newest durable snapshot."""
        first = change.first_index
        _, safe_names = self._directory_entries
        newest = max(map(parse_snapshot_index, safe_names))
        if first > max(1, newest) and not self._server.has_store_damage:
            self._report(
                f"writes a log from entry {first}, and no durable snapshot reaches that far"
            )

    def _check_durable(self, begin: int) -> None:
        """Report a violation unless the segment from offset `begin`, the vote file and both directory entries are durable."""
        seen, safe = self._server.disk._seen.bytes, self._server.disk._safe.bytes
        names, safe_names = self._directory_entries
        for file, first, last in (
            (self.files._current_segment_file, begin, self.files._offset),
            (self.files._opened_vote_file._file, 0, None),
        ):
            if (inode := names.get(file.name)) is None:
                continue  # a fault has removed the file
            written, kept = seen[inode][first:last], safe.get(inode, b"")[first:last]
            if written != kept or not safe_names.get(file.name) == inode == cast("Any", file).inode:
                self._invariants.report_unsynced_file(self._server.name, file.name)
