"""Tests that the checkers of liveness, previous holders, reads and restores each report a planted violation."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from holdfast.table.incarnations import begin_incarnation
from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast.table.operations import Acquire, Entry, OpenSession, Origin, Release
from holdfast.table.outcomes import Granted, Previous
from holdfast_jepsen.checker.previous_holds import PreviousHoldChecker
from holdfast_jepsen.history import History
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim import restore
from holdfast_jepsen.sim.checker import leaked_holds, liveness
from holdfast_jepsen.sim.checker.raft_invariants import RaftInvariants
from holdfast_jepsen.sim.workload.reader import Reader
from holdfast_jepsen.sim.world import World
from holdfast_jepsen.units import SECOND
from holdfast_jepsen.workload.client import _assert_hold_forgotten

NAMES = ("n1", "n2", "n3")


# Grants.


def grant(
    token: int, previous: int | None = None, *, horizon: int = 0, mode: str = "exclusive"
) -> Granted:
    before = None if previous is None else Previous(previous, "released")
    return Granted(token, token, ("k",), mode, "s", 1000, (before,), horizon)


def test_checker_reports_a_grant_that_fails_to_name_the_known_previous_holder() -> None:
    pasts = PreviousHoldChecker()
    assert pasts.check_grant(grant(1)) is None
    assert pasts.check_grant(grant(2, 1)) is None
    assert pasts.check_grant(grant(5, 1, horizon=4)) is None
    assert pasts.check_grant(grant(9, 2)) == "token 9 of k does not say that token 5 was before it"


def test_checker_accepts_the_hold_before_a_lookup_as_the_previous_holder() -> None:
    pasts = PreviousHoldChecker()
    assert pasts.check_grant(grant(1)) is None
    assert pasts.check_grant(grant(2, 1), is_lookup=True) is None
    assert pasts.check_grant(grant(3, 1)) is None
    assert pasts.check_grant(grant(4, 1)) == "token 4 of k does not say that token 3 was before it"


def test_checker_accepts_any_of_several_shared_holders_as_the_previous_holder() -> None:
    pasts = PreviousHoldChecker()
    for token in (1, 2, 3):
        assert pasts.check_grant(grant(token, mode="shared")) is None
    assert pasts.check_grant(grant(4, 1)) is None


def test_checker_reports_a_retried_acquire_whose_grant_names_a_different_previous_holder() -> None:
    pasts = PreviousHoldChecker()
    assert pasts.check_grant(grant(2, 1)) is None
    assert pasts.check_grant(grant(2, 1)) is None
    assert "and again with" in str(pasts.check_grant(grant(2)))


def test_checker_fails_if_the_client_still_tracks_a_lock_that_has_ended() -> None:
    """The simulator must fail if a client still tracks a lock after that lock was released or lost.

    Such a client would go on renewing the lock, and would then report it as lost again.
    """
    session = SimpleNamespace(active_holds=lambda: [SimpleNamespace(token=7)])
    core = SimpleNamespace(
        sessions=SimpleNamespace(_open=[session]), holds=SimpleNamespace(_holds={})
    )
    library: Any = SimpleNamespace(_core=core)
    _assert_hold_forgotten(library, 6)
    with pytest.raises(AssertionError, match="token 7"):
        _assert_hold_forgotten(library, 7)


# A cluster of which only that is there which the rules look at.


def cluster(*, leader: str | None, well: tuple[str, ...] = NAMES) -> Any:
    """Return a fake cluster of three connected nodes, in which only the nodes named in `well` are running."""
    world = World()
    kernel = SimpleNamespace(last_index=5, commit_index=5, term=2)
    servers = [
        SimpleNamespace(
            name=name,
            actor=name in well or None,
            disturbed_at=0,
            transfer_requested_at=-SECOND,
            is_bootstrapped=True,
            start_count=1,
            node=None,
            is_healthy_since=lambda instant, name=name: name in well,
            engine=SimpleNamespace(
                is_leader=name == leader,
                kernel=SimpleNamespace(has_own_term_commit=name == leader, **vars(kernel)),
            ),
        )
        for name in NAMES
    ]
    found = SimpleNamespace(
        world=world,
        servers=servers,
        clients=[],
        invariants=RaftInvariants(NAMES, lambda what: None),
        network=SimpleNamespace(is_healthy_since=lambda *_: True, is_cut_since=lambda *_: False),
    )
    found.liveness = liveness.LivenessChecker(found)
    return found


@pytest.mark.parametrize(("leader", "says"), [("n1", None), (None, "have had no leader")])
def test_healthy_quorum_without_leader_is_violation(leader: str | None, says: str | None) -> None:
    seen = cluster(leader=leader, well=("n1", "n2"))
    seen.liveness.start()
    seen.world.run(6 * SECOND)
    violations = seen.invariants.violations
    assert violations == [] if says is None else says in violations[0]


def test_checker_tolerates_only_a_brief_leaderless_period_after_a_leadership_transfer() -> None:
    seen = cluster(leader=None)
    seen.servers[0].transfer_requested_at = 3 * SECOND
    seen.liveness.start()
    seen.world.run(6 * SECOND)
    assert seen.invariants.violations == []
    seen.world.run(8 * SECOND)
    assert "have had no leader" in seen.invariants.violations[0]


def test_leader_with_healthy_quorum_must_advance_commit_index() -> None:
    seen = cluster(leader="n1")
    seen.servers[0].engine.kernel.last_index = 6
    seen.liveness.start()
    seen.world.run(9 * SECOND)
    assert seen.invariants.violations == [
        "n1 leads a majority that is well, and has not committed entry 6 since"
    ]


@pytest.mark.parametrize(("well", "count"), [(NAMES, 1), (("n1",), 0)])
def test_deposing_leader_with_healthy_quorum_is_violation(
    well: tuple[str, ...], count: int
) -> None:
    """The simulator must report a Raft leader that loses its leadership although a majority of nodes is healthy.

    A leader without a healthy majority is expected to step down, so that case must not be reported.
    """
    seen = cluster(leader="n1", well=well)
    seen.world.run(9 * SECOND)
    seen.liveness.on_deposed(seen.servers[0], led_since=SECOND)
    assert len(seen.invariants.violations) == count


def test_unreleased_grant_of_disconnected_caller_is_violation() -> None:
    seen = cluster(leader="n1")
    hold = SimpleNamespace(session="s", owner=None, context=None, keys=("k",))
    session = SimpleNamespace(owner=None, deadline_ms=60_000)
    state = SimpleNamespace(holds={4: hold}, sessions={"s": session}, cluster_time_ms=0)
    seen.servers[0].node = SimpleNamespace(
        is_table_readable=True, machine=SimpleNamespace(state=state)
    )
    watched = leaked_holds.LeakedHoldChecker(seen, seen.liveness.find_healthy_majority)
    watched.start()
    seen.world.run(4 * SECOND)
    assert seen.invariants.violations == []
    watched.record_disconnect(seen.servers[1], "s")
    seen.world.run(8 * SECOND)
    assert seen.invariants.violations[0].startswith("token 4 still holds k")


# Reads.


@pytest.mark.parametrize("applied", [7, 6])
def test_read_missing_committed_entries_is_violation(applied: int) -> None:
    async def barrier() -> Machine:
        return Machine(Limits())

    seen = cluster(leader="n1")
    seen.history, seen.watch_events, seen.invariants.highest_committed = History(), {}, 7
    server: Any = SimpleNamespace(
        name="n1",
        blocked_ns=0,
        http_adapter=SimpleNamespace(read_barrier=barrier),
        node=SimpleNamespace(
            engine=SimpleNamespace(status=SimpleNamespace(applied_index=applied)),
            session_ref=lambda session: session,
        ),
    )
    reader = Reader("r1", seen, Rng(1))
    with pytest.raises(StopIteration):
        reader._read_after_barrier(server, "holders", "k").send(None)
    assert [each.kind for each in seen.history.operations] == ["read"]
    assert len(seen.invariants.violations) == 7 - applied


# Restores.


def used_machine() -> Machine:
    """Return a lock table that has granted two locks, one of which is still held."""
    machine = Machine(Limits())
    operations = (
        OpenSession("s", 10_000),
        Acquire(("a",), "s"),
        Release("s", 1),
        Acquire(("b",), "s"),
    )
    for sequence, operation in enumerate(operations, 1):
        machine.apply(Entry(1, 0, ((Origin("n1", 1, sequence), operation),), 1))
    return machine


def test_restored_state_must_not_reuse_tokens_or_revisions() -> None:
    """The simulator must detect a restored backup that would issue fencing tokens or event numbers a second time.

    A correct restore calls `begin_incarnation`, which moves both counters above all values of the old cluster.
    """
    machine = used_machine()
    before = restore._verify_event_log(machine.event_log)
    found = restore._check_continuity(machine, before, 2)
    assert [each.split()[0] for each in found] == ["revision", "token"]
    begin_incarnation(machine, 1, keep_holds=True)
    assert list(restore._check_continuity(machine, before, 2)) == []


def test_broken_history_hash_chain_after_restore_is_violation() -> None:
    machine = used_machine()
    before, head = restore._verify_event_log(machine.event_log)
    begin_incarnation(machine, 1, keep_holds=True)
    found = restore._check_continuity(machine, (before, "0" * len(head)), 2)
    assert list(found) == ["the history is not linked to the one before"]
