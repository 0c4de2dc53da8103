"""Mutants that each remove one safety rule of Raft membership changes (`raft.membership`)."""

from __future__ import annotations

from functools import partial
from typing import Final

from holdfast_coordinator.raft.membership.configuration import Configuration
from holdfast_coordinator.raft.membership.reconfiguration import Membership
from holdfast_coordinator.raft.snapshot import compaction
from holdfast_jepsen.mutation.scoreboard.mutant import Edit, Mutant
from holdfast_jepsen.nemesis.schedule import MEMBERSHIP_KINDS

_CHANGES: Final = 2 * MEMBERSHIP_KINDS
"""Each kind twice, so that about half of the faults of a run are membership changes."""


def _promote_without_catch_up(membership: Membership) -> None:
    learner = membership._history[-1].learner
    leads = membership._replica.raft.is_leader
    if learner is not None and leads and membership._find_change_blocker() is None:
        membership._append_members_entry(
            membership._next_configuration().with_promoted_learner(learner.name)
        )


_mutant = partial(
    Mutant, weakens="members", kinds=(*_CHANGES, "kill-leader", "isolate-leader", "hand-over")
)
MEMBERSHIP_MUTANTS: Final = (
    _mutant("two-changes-at-once", "a leader changes the members while the last change is not committed",
            (Membership, "_find_change_blocker", Edit('"another membership change is in progress"', "None"))),
    _mutant("changes-too-soon", "a leader changes the members before an entry of its term is committed",
            (Membership, "_find_change_blocker", Edit('"the new leader has not committed an entry yet"', "None"))),
    _mutant("newcomer-votes", "a new member votes at once",
            (Configuration, "with_learner", Edit("votes=False", "votes=True"))),
    _mutant("promoted-unseen", "a learner is promoted before catching up",
            (Membership, "promote_learner_if_ready", _promote_without_catch_up)),
    _mutant("counts-when-committed", "majorities are those of the last members that are committed",
            (Membership, "_update_voters_and_allowed_peers", Edit("node, configuration.voters", "node, self._history[0].voters"))),
    _mutant("removes-anybody", "a leader removes itself, or a voter that the quorum needs",
            (Membership, "_check_removal", lambda membership, name: None), kinds=(*_CHANGES, "kill", "kill-minority")),
    _mutant("members-not-in-snapshots", "a snapshot omits the members",
            (compaction, "build_snapshot_payload", lambda members, state: state),
            kinds=(*_CHANGES, "kill", "kill-all", "lost-chunks")),
    _mutant("stale-snapshot-members", "a snapshot of a compacted log misses a change of the members",
            (compaction.Compactor, "_capture", Edit("job.base + 1 - first", "job.base + 1 + first")),
            kinds=(*_CHANGES, "kill", "kill-all", "lost-chunks")),
)  # fmt: skip
