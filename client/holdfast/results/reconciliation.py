"""Result types of `reconcile`, which asks the provider about in-doubt and pending keys and stores their outcomes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal

KeyOutcome = Literal[
    "settled", "declined", "reopened", "changed",
    "young", "backoff", "pending", "missing", "busy", "not_done", "failed", "no_arguments", "review",
    "uncommitted",
]  # fmt: skip

FINISHED_OUTCOMES: Final = frozenset({"settled", "declined", "reopened", "changed"})


@dataclass(frozen=True, slots=True)
class ReconciledKey:
    """What one run of `reconcile` did with one in-doubt or pending key.

    Attributes:
        key: The key that was in doubt or pending.
        outcome: `settled` or `declined` (a result or a final error is stored), `reopened`, or `changed` (somebody else has
            settled or reopened it). Any other value says why the key is still open: `young` (below `older_than`), `backoff`
            (looked up recently, or its handler keeps failing), `pending`, `missing` (pending, but `recover` does not find it),
            `busy` (held by another call), `not_done` (below `reopen_after`), `failed`, `no_arguments`, `review` (it needs a
            person) or `uncommitted` (its result waits for a transaction that the caller of `reconcile` has opened).
        detail: The reason in words.
    """

    key: str
    outcome: KeyOutcome
    detail: str = ""

    @property
    def is_open(self) -> bool:
        """Whether the key is still in doubt or pending."""
        return self.outcome not in FINISHED_OUTCOMES


@dataclass(frozen=True, slots=True, repr=False)
class Reconciliation:
    """The result of one run of `reconcile`, with an outcome for each in-doubt or pending key.

    Attributes:
        keys: The outcome of every key that was in doubt or pending when the run began, sorted by key.
    """

    keys: tuple[ReconciledKey, ...]

    @property
    def settled(self) -> list[str]:
        """The keys for which this run of `reconcile` stored a result or a final error."""
        return [each.key for each in self.keys if each.outcome in ("settled", "declined")]

    @property
    def reopened(self) -> list[str]:
        """The keys that this run of `reconcile` made available for a new attempt, because their work never took effect."""
        return [each.key for each in self.keys if each.outcome == "reopened"]

    @property
    def open(self) -> dict[str, ReconciledKey]:
        """The keys that are still in doubt or pending, with the reason for each."""
        return {each.key: each for each in self.keys if each.is_open}

    def __repr__(self) -> str:
        counts = f"settled={len(self.settled)} reopened={len(self.reopened)} open={len(self.open)}"
        return f"<Reconciliation {counts}>"
