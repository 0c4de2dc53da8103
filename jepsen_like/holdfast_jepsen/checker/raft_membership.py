"""A checker for Raft membership changes, which also gives the other invariants the voter set in force at each log position.

When a leader appends a membership change, these rules are checked (Ongaro's thesis, sections 4.1 to 4.3):

* The change adds or removes at most one voter.
* The previous change is committed, and so is an entry of the leader's current term.
* The leader remains a voter.
* A node that becomes a voter has replicated the log up to the entry that added it.
* After a removal, a majority of the voters is not known to be down.

Configurations are read from the logs, never from the product's own bookkeeping.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from holdfast_coordinator.raft.core.message_filter import term_at
from holdfast_coordinator.raft.core.messages import ENTRY_MEMBERS, decode_members_entry

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from holdfast_coordinator.raft.membership.configuration import Configuration


class MembershipChecker:
    """Tracks the Raft configurations of one run and checks each membership change.

    `founders` are the voters before the first configuration entry. `violated` is called with a message for each violation.
    """

    def __init__(self, founders: Iterable[str], violated: Callable[[str], None]) -> None:
        self.founders = frozenset(founders)
        self.entries: dict[tuple[int, int], Configuration] = {}
        """Every configuration that any node has appended, by log index and term."""
        self.committed: list[Configuration] = []
        self._violated = violated
        self._voters_at: dict[tuple[int, int], frozenset[str]] = {}
        """A cache of the voters after the entry with each index and term. Logs that share an entry are identical up to it."""

    @property
    def voters(self) -> frozenset[str]:
        """Return the voters of the last committed configuration."""
        return self.committed[-1].voters if self.committed else self.founders

    def are_changes_committed(self, highest_committed: int) -> bool:
        """Return whether no membership change was appended beyond the highest committed index, so that none is pending."""
        return all(index <= highest_committed for index, _ in self.entries)

    def list_voter_sets(self, highest_committed: int) -> list[frozenset[str]]:
        """Return the voters of the last committed configuration, and those of each pending one."""
        pending = (each for each in self.entries.values() if each.index > highest_committed)
        return [self.voters, *(each.voters for each in pending)]

    def voters_in_log(self, journal: Any) -> frozenset[str]:
        """Return the voters of the latest configuration in a node's log, whether or not it is committed."""
        if not self.entries:
            return self.founders
        last = journal[-1][1:]
        self._voters_at[last] = voters = self._find_latest_voters(journal)
        return voters

    def _find_latest_voters(self, journal: Any) -> frozenset[str]:
        for command, index, term in reversed(journal):
            if (known := self._voters_at.get((index, term))) is not None:
                return known
            if command[:1] == ENTRY_MEMBERS:
                return decode_members_entry(index, command).voters
        first = journal[0][1]
        earlier = [each for each in self.committed if each.index <= first]
        return earlier[-1].voters if earlier else self.founders

    def on_append(self, index: int, term: int, command: bytes) -> None:
        """Record a configuration entry that any node has appended to its log."""
        self.entries.setdefault((index, term), decode_members_entry(index, command))

    def on_commit(self, index: int, command: bytes) -> None:
        """Record a configuration entry when the first node commits it."""
        self.committed.append(decode_members_entry(index, command))

    def on_proposal(
        self, leader: str, journal: Any, commit_index: int, stored: dict[str, int], down: set[str]
    ) -> None:
        """Check the membership change that `leader` has just appended as the last entry of `journal`, and report violations.

        `stored` has the last index on each node's disk, and `down` the nodes that all peers know to be down.
        """
        command, index, term = journal[-1]
        after = decode_members_entry(index, command)
        rest = journal[:-1]
        before = self.voters_in_log(rest)
        what = f"{leader} changes the members in entry {index} of term {term}"
        if len(before ^ after.voters) > 1:
            self._violated(f"{what}, from {sorted(before)} to {sorted(after.voters)} at once")
        if term_at(journal, commit_index) != term:
            self._violated(f"{what}, and has committed nothing in this term")
        pending = [i for command, i, _ in rest if i > commit_index and command[:1] == ENTRY_MEMBERS]
        if pending:
            self._violated(f"{what}, and entry {pending[0]} before it is not committed")
        if leader not in after.voters:
            self._violated(f"{what}, and has no vote in it itself")
        joined = max((i for i, _ in self.entries if i < index), default=0)
        for name in sorted(after.voters - before):
            if stored[name] < joined:
                self._violated(f"{what}, and {name} gets a vote before it has caught up")
        if 2 * len(after.voters & down) >= len(after.voters) and before - after.voters:
            self._violated(f"{what}, and no majority of {sorted(after.voters)} is there")
