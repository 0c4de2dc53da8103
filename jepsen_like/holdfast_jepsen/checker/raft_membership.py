"""Which nodes decide, as each log says it: so that the other invariants count by the majority that was one at that moment.

The rules of a change of members (Raft's thesis, 4.1 to 4.3), checked when a leader appends it:

* It adds or removes one vote at most.
* The change before it is committed, and so is an entry of the leader's own term.
* The leader keeps its vote.
* A node that gets a vote has the log up to the entry with which it joined.
* A majority remains that is not known to be down.

Rule: nothing of the product's own bookkeeping is asked. What a log holds is read from the log.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from holdfast_coordinator.raft.core.messages import ENTRY_MEMBERS, decode_members_entry

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from holdfast_coordinator.raft.membership.configuration import Configuration


class Configurations:
    """Of one run. `founders` vote until a log says something else."""

    def __init__(self, founders: Iterable[str], violated: Callable[[str], None]) -> None:
        self.founders = frozenset(founders)
        self.entries: dict[tuple[int, int], Configuration] = {}
        """By index and term: every one that anybody appended."""
        self.committed: list[Configuration] = []
        self._violated = violated
        self._voters_at: dict[tuple[int, int], frozenset[str]] = {}
        """By index and term of an entry: who votes after it. Logs that share an entry are the same up to it."""

    @property
    def voters(self) -> frozenset[str]:
        """By the last configuration that is committed."""
        return self.committed[-1].voters if self.committed else self.founders

    def is_request_acknowledged(self, highest_committed: int) -> bool:
        """Whether no log can hold a change that is not decided yet."""
        return all(index <= highest_committed for index, _ in self.entries)

    def of_log(self, journal: Any) -> frozenset[str]:
        """Who votes, for a node with this log."""
        if not self.entries:
            return self.founders
        last = journal[len(journal) - 1][1:]
        self._voters_at[last] = voters = self._last_in(journal)
        return voters

    def _last_in(self, journal: Any) -> frozenset[str]:
        for command, index, term in reversed(journal):
            if (known := self._voters_at.get((index, term))) is not None:
                return known
            if command[:1] == ENTRY_MEMBERS:
                return decode_members_entry(index, command).voters
        first = journal[0][1]
        earlier = [each for each in self.committed if each.index <= first]
        return earlier[-1].voters if earlier else self.founders

    def on_append(self, index: int, term: int, command: bytes) -> None:
        """Anybody appends an entry that names the members."""
        self.entries.setdefault((index, term), decode_members_entry(index, command))

    def on_commit(self, index: int, command: bytes) -> None:
        """An entry that names the members is committed, for the first time anywhere."""
        self.committed.append(decode_members_entry(index, command))

    def on_proposal(
        self,
        leader: str,
        journal: Any,
        *,
        commit_term: int,
        commit_index: int,
        term: int,
        log_matches_up_to: Callable[[str, int], bool],
        is_down: Callable[[str], bool],
    ) -> None:
        """`leader` has appended one, the last in its log, which is `journal`."""
        command, index, _ = journal[-1]
        after = decode_members_entry(index, command)
        rest = _Without(journal)
        before = self.of_log(rest)
        what = f"{leader} changes the members in entry {index} of term {term}"
        if len(before ^ after.voters) > 1:
            self._violated(f"{what}, from {sorted(before)} to {sorted(after.voters)} at once")
        if commit_term != term:
            self._violated(f"{what}, and has committed nothing in this term")
        pending = [i for command, i, _ in rest.behind(commit_index) if command[:1] == ENTRY_MEMBERS]
        if pending:
            self._violated(f"{what}, and entry {pending[0]} before it is not committed")
        if leader not in after.voters:
            self._violated(f"{what}, and has no vote in it itself")
        joined = max((i for i, _ in self.entries if i < index), default=0)
        for name in sorted(after.voters - before):
            if not log_matches_up_to(name, joined):
                self._violated(f"{what}, and {name} gets a vote before it has caught up")
        if 2 * sum(map(is_down, after.voters)) >= len(after.voters) and before - after.voters:
            self._violated(f"{what}, and no majority of {sorted(after.voters)} is there")


class _Without:
    """A log without its last entry."""

    def __init__(self, journal: Any) -> None:
        self._journal = journal

    def __len__(self) -> int:
        return len(self._journal) - 1

    def __getitem__(self, position: int) -> Any:
        return self._journal[position]

    def behind(self, index: int) -> list[Any]:
        """The entries after this one."""
        return [self[position] for position in range(len(self)) if self[position][1] > index]
