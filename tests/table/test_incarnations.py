"""Tests that a restore from a backup starts a new incarnation, whose tokens and revisions exceed all earlier ones."""

from __future__ import annotations

import random

import pytest

from holdfast import wire
from holdfast.fencing import MemoryGuard, Stale
from holdfast.table.event_log import NoLongerKept
from holdfast.table.formats.levels import DOUBT_DETAILS_LEVEL
from holdfast.table.incarnations import INCARNATION_MAX, begin_incarnation, incarnation_of
from holdfast.table.invariants import check_invariants
from holdfast.table.limits.definitions import Limits, Quota
from holdfast.table.machine import Machine
from holdfast.table.operations import (
    Acquire,
    Attempt,
    Barrier,
    CloseSession,
    Complete,
    Entry,
    ForceRelease,
    ImportRecords,
    OpenSession,
    Operation,
    Origin,
    Release,
    RenewSession,
    SetVerification,
    Terms,
)
from holdfast.table.outcomes import Granted, Refused, TableOutcome

BASE = 1 << 40
WALL_MS = 1_700_000_000_000
LIMITS = Limits(
    quotas=(Quota(prefix="a", holds=3, waiters=3), Quota(owner="olga", sessions=4, waiters=9))
)
TERMS = (
    Terms(),
    Terms("shared"),
    Terms("shared", 2),
    Terms(on_unclean="refuse"),
    Terms(on_unclean="delay", delay_ms=700),
)


class Cluster:
    """A stand-in for a cluster: one lock table that is fed by the log of a single node."""

    def __init__(self, machine: Machine | None = None) -> None:
        self.machine = machine or Machine(LIMITS)
        self.sequence = 0
        self.level = self.machine.state.level

    def do(self, operation: Operation, elapsed_ms: int = 0) -> TableOutcome:
        self.sequence += 1
        origin = Origin("n1", 1, self.sequence)
        entry = Entry(1, elapsed_ms, ((origin, operation),), WALL_MS, self.level)
        outcomes = dict(self.machine.apply(entry))
        check_invariants(self.machine)
        return outcomes[origin]

    def grant(self, key: str, session: str, **fields: object) -> Granted:
        outcome = self.do(Acquire((key,), session, **fields))  # type: ignore[arg-type]
        assert isinstance(outcome, Granted), outcome
        return outcome

    def pass_time(self, milliseconds: int) -> None:
        while milliseconds > 0:
            self.machine.apply(Entry(1, min(500, milliseconds), level=self.level))
            milliseconds -= 500
            check_invariants(self.machine)

    def backup(self) -> bytes:
        return self.machine.snapshot()


def restored(backup: bytes, *, keep_holds: bool, incarnation: int = 1) -> Cluster:
    """Restore a backup as a new incarnation, and return a cluster loaded from the resulting snapshot."""
    machine = Machine.restore(backup, LIMITS)
    begin_incarnation(machine, incarnation, keep_holds=keep_holds)
    check_invariants(machine)
    return Cluster(Machine.restore(machine.snapshot(), LIMITS))


@pytest.fixture
def cluster() -> Cluster:
    cluster = Cluster()
    for session in ("a", "b"):
        cluster.do(OpenSession(session, 10_000))
    return cluster


@pytest.mark.parametrize("keep_holds", [True, False])
def test_fencing_tokens_issued_after_a_restore_exceed_all_tokens_of_the_old_cluster(
    cluster: Cluster, keep_holds: bool
) -> None:
    """After a restore from backup, new fencing tokens must exceed even those that were granted after the backup.

    time 0: a backup is taken
    time 1: the old cluster continues to grant locks, and their holders write to a database
    time 2: the backup is restored as a new cluster
    time 3: the new cluster grants locks, and their holders write to the same database
    time 4: the database must reject every token of the old cluster
    """
    guard = MemoryGuard()
    old = [("k0", cluster.grant("k0", "a").token)]
    backup = cluster.backup()
    cluster.do(CloseSession("a"))
    for number in range(50):
        key = f"k{number % 5}"
        granted = cluster.grant(key, "b")
        guard.raise_floor(key, granted.token)
        old.append((key, granted.token))
        cluster.do(Release("b", granted.token))
    new = restored(backup, keep_holds=keep_holds)
    new.pass_time(11_000)
    new.do(OpenSession("c", 10_000))
    for number in range(5):
        key = f"k{number}"
        granted = new.grant(key, "c")
        assert granted.token > max(token for _, token in old)
        guard.raise_floor(key, granted.token)
    for key, token in old:
        with pytest.raises(Stale):
            guard.raise_floor(key, token)


def test_first_fencing_token_after_a_restore_starts_a_new_token_range(cluster: Cluster) -> None:
    new = restored(cluster.backup(), keep_holds=True, incarnation=3)
    assert incarnation_of(new.machine) == 3
    assert new.grant("k", "a").token == 3 * BASE + 1


@pytest.mark.parametrize("incarnation", [0, 1, INCARNATION_MAX + 1])
def test_restore_is_refused_if_its_token_range_could_repeat_a_fencing_token(
    cluster: Cluster, incarnation: int
) -> None:
    backup = restored(cluster.backup(), keep_holds=True).backup()
    machine = Machine.restore(backup)
    with pytest.raises(ValueError, match=f"incarnation {incarnation}"):
        begin_incarnation(machine, incarnation, keep_holds=True)
    assert machine.snapshot() == backup


def test_fencing_token_stays_below_2_pow_53_after_the_last_possible_restore(
    cluster: Cluster,
) -> None:
    new = restored(cluster.backup(), keep_holds=True, incarnation=INCARNATION_MAX)
    assert new.grant("k", "a").token < 1 << 53


def test_restore_that_keeps_locks_gives_each_session_a_full_lease(cluster: Cluster) -> None:
    token = cluster.grant("k", "a").token
    cluster.pass_time(9_500)
    new = restored(cluster.backup(), keep_holds=True)
    new.pass_time(9_500)
    assert new.machine.is_key_held_by_token("k", token)
    assert isinstance(new.do(Acquire(("k",), "b")), Refused)
    assert not isinstance(new.do(RenewSession("a")), Refused)
    new.pass_time(10_000)
    new.do(OpenSession("c", 10_000))
    granted = new.grant("k", "c")
    assert granted.previous[0] is not None
    assert (granted.previous[0].token, granted.previous[0].ended) == (token, "expired")


def test_locks_dropped_by_a_restore_are_reported_as_expired(cluster: Cluster) -> None:
    token = cluster.grant("k", "a").token
    doubtful = cluster.grant("d", "a", terms=Terms(on_unclean="refuse")).token
    new = restored(cluster.backup(), keep_holds=False)
    assert new.machine.counts().holds == 0
    renewed = new.do(RenewSession("a"))
    assert isinstance(renewed, Refused)
    assert (renewed.code, renewed.ended) == ("session_expired", "expired")
    new.do(OpenSession("c", 10_000))
    granted = new.grant("k", "c")
    assert granted.previous[0] is not None
    assert (granted.previous[0].token, granted.previous[0].ended) == (token, "expired")
    assert new.machine.counts().in_doubt == 1
    closed = new.do(Acquire(("d",), "c"))
    assert isinstance(closed, Refused)
    assert closed.closed is not None
    assert closed.closed.token == doubtful
    ended = [each for each in new.machine.event_log.read(BASE, 10) if each.kind == "ended"]
    assert [(each.token, each.ended, each.wall_ms) for each in ended] == [
        (token, "expired", WALL_MS),
        (doubtful, "expired", WALL_MS),
    ]


def test_grant_after_a_restore_names_the_previous_holder_if_it_expired_but_not_if_it_released(
    cluster: Cluster,
) -> None:
    """After a restore from backup, a grant must not claim that the key's previous holder released it normally.

    Another worker may have held the key after the backup was taken, so the previous holder must be reported as unknown.
    An expired lease that the backup records must still be reported.
    """
    cluster.do(Release("a", cluster.grant("clean", "a").token))
    cluster.grant("unclean", "i" * 32, ttl_ms=1_000)
    cluster.pass_time(1_000)
    new = restored(cluster.backup(), keep_holds=True)
    granted = new.grant("clean", "a")
    assert (granted.previous, granted.previous_horizon) == ((None,), BASE)
    granted = new.grant("unclean", "a")
    assert granted.previous[0] is not None
    assert granted.previous[0].ended == "expired"


def test_completed_key_still_refuses_acquires_and_returns_its_result_after_a_restore(
    cluster: Cluster,
) -> None:
    token = cluster.grant("k", "a").token
    cluster.do(Complete("a", token, "receipt 7", 60_000))
    new = restored(cluster.backup(), keep_holds=False)
    new.do(OpenSession("c", 10_000))
    refused = new.do(Acquire(("k",), "c"))
    assert isinstance(refused, Refused)
    assert refused.closed is not None
    assert refused.closed.result == "receipt 7"


@pytest.mark.parametrize("keep_holds", [True, False])
def test_restore_drops_all_waiters(cluster: Cluster, keep_holds: bool) -> None:
    cluster.grant("k", "a")
    cluster.do(Acquire(("k",), "b", wait_ms=30_000, request_id=1))
    cluster.do(Acquire(("k",), "i" * 32, ttl_ms=9_000, wait_ms=30_000))
    new = restored(cluster.backup(), keep_holds=keep_holds)
    counts = new.machine.counts()
    assert (counts.waiters, counts.holds) == (0, int(keep_holds))


def test_restored_table_accepts_operations_from_nodes_whose_restart_counter_was_reset(
    cluster: Cluster,
) -> None:
    """A cluster that was restored from backup must accept operations from nodes whose restart counters begin at 1.

    Restored nodes have new data directories, so their counters are lower than those that the backup remembers.
    """
    cluster.machine.apply(Entry(1, 0, ((Origin("n1", 7, 1), OpenSession("c", 10_000)),)))
    new = restored(cluster.backup(), keep_holds=True)
    assert new.grant("k", "a").token == BASE + 1


def test_new_reader_of_a_restored_shared_lock_gets_a_token_that_fences_out_older_readers(
    cluster: Cluster,
) -> None:
    """A client that joins a shared lock after a restore from backup must get a new, higher fencing token.

    The old cluster may have granted the key exclusively after the backup, so a database may already reject the token that
    the restored holders share.
    """
    guard = MemoryGuard()
    shared = Terms("shared")
    first = cluster.grant("k", "a", terms=shared)
    backup = cluster.backup()
    cluster.do(CloseSession("a"))
    guard.raise_floor("k", cluster.grant("k", "b").token)
    new = restored(backup, keep_holds=True)
    second = new.grant("k", "b", terms=shared)
    assert isinstance(second.fence, int)
    guard.raise_floor("k", second.fence)
    assert isinstance(first.fence, int)
    with pytest.raises(Stale):
        guard.raise_floor("k", first.fence)
    new.do(CloseSession("a"))
    new.do(CloseSession("b"))
    new.do(OpenSession("c", 10_000))
    assert new.grant("k", "c").token > second.fence


def test_event_log_reader_detects_restore_and_revisions_are_not_reused(cluster: Cluster) -> None:
    cluster.grant("k", "a")
    backup = cluster.backup()
    cluster.do(CloseSession("a"))
    beyond = cluster.machine.event_log.last_revision
    new = restored(backup, keep_holds=True)
    with pytest.raises(NoLongerKept):
        new.machine.event_log.read(beyond, 10)
    new.grant("j", "a")
    (record,) = new.machine.event_log.read(BASE, 10)
    assert (record.revision, record.kind) == (BASE + 1, "granted")


def test_restore_is_deterministic(cluster: Cluster) -> None:
    """Restoring a backup must always produce identical bytes, because each node restores it on its own."""
    cluster.grant("k", "a")
    cluster.do(Acquire(("k",), "b", wait_ms=30_000))
    backup = cluster.backup()
    assert restored(backup, keep_holds=True).backup() == restored(backup, keep_holds=True).backup()
    assert restored(backup, keep_holds=True).backup() != restored(backup, keep_holds=False).backup()


def verify(cluster: Cluster, key: str) -> Granted:
    """Begin an attempt with `verify=True` on a key, in a new implicit session."""
    terms = Terms(attempt=Attempt(key, "d1", recover=True, verify=True))
    return cluster.grant(key, f"i{cluster.machine.last_token}", ttl_ms=5_000, terms=terms)


@pytest.mark.parametrize("keep_holds", [True, False])
@pytest.mark.parametrize("level_of_backup", [1, DOUBT_DETAILS_LEVEL - 1, DOUBT_DETAILS_LEVEL])
def test_first_verifying_attempt_after_a_restore_is_a_lookup_that_leaves_no_doubt(
    cluster: Cluster, level_of_backup: int, keep_holds: bool
) -> None:
    cluster.level = level_of_backup
    cluster.do(Barrier())
    new = restored(cluster.backup(), keep_holds=keep_holds)
    new.pass_time(2_000)
    new.level = DOUBT_DETAILS_LEVEL
    granted = verify(new, "paid after the backup")
    assert granted.attempt.verification == BASE + 1
    period = new.machine.state.periods[""]
    assert (period.cause, period.deadline_ms - period.started_ms) == ("restore", wire.RETAIN_MS_MAX)
    new.do(Release(granted.session, granted.token))
    assert new.machine.counts().in_doubt == 0


def test_cluster_that_was_never_restored_starts_no_period_at_format_level_8(
    cluster: Cluster,
) -> None:
    cluster.level = DOUBT_DETAILS_LEVEL
    granted = verify(cluster, "k")
    assert granted.attempt.verification is None
    cluster.do(Release(granted.session, granted.token))
    assert cluster.machine.counts().in_doubt == 1


def test_restore_ends_the_exemptions_of_the_backup_and_shortens_no_period(cluster: Cluster) -> None:
    cluster.level, long_ms = DOUBT_DETAILS_LEVEL, 2 * wire.RETAIN_MS_MAX
    cluster.do(SetVerification("start", "pay/", long_ms, "moved", "olga"))
    cluster.do(SetVerification("end", "pay/test/", 0, "harmless", "olga"))
    assert verify(cluster, "pay/test/1").attempt.verification is None
    new = restored(cluster.backup(), keep_holds=False)
    assert verify(new, "pay/test/2").attempt.verification == BASE + 1
    assert new.machine.state.periods["pay/"].deadline_ms == long_ms


@pytest.mark.parametrize("is_recovering", [True, False])
def test_doubt_ages_anew_after_a_restore(cluster: Cluster, is_recovering: bool) -> None:
    """After a restore from backup, an attempt whose outcome is unknown must count as having only just ended.

    The work may have been tried again after the backup. With the old age, a worker could wrongly assume that such an
    attempt had had enough time to show up in a lookup.
    """
    cluster.level = DOUBT_DETAILS_LEVEL
    granted = verify(cluster, "k")
    cluster.do(Release(granted.session, granted.token))
    cluster.pass_time(3_000)
    if is_recovering:
        assert verify(cluster, "k").attempt.doubt_age_ms == 3_000
    doubt = restored(cluster.backup(), keep_holds=True).machine.closure("k").doubt
    assert doubt is not None
    assert (doubt.age_ms, doubt.recovering) == (0, is_recovering)


def test_restore_needs_an_incarnation_above_the_one_that_an_import_has_entered(
    cluster: Cluster,
) -> None:
    cluster.level = DOUBT_DETAILS_LEVEL
    cluster.do(ImportRecords((), 16 * BASE + 5, "", "ivan"))
    with pytest.raises(ValueError, match="must be above 17"):
        restored(cluster.backup(), keep_holds=True, incarnation=17)
    assert (
        verify(restored(cluster.backup(), keep_holds=True, incarnation=18), "k").token > 18 * BASE
    )


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_restore_of_random_state_keeps_invariants(seed: int) -> None:
    rng = random.Random(seed)  # noqa: S311 - a seeded run
    cluster = Cluster()

    def anything() -> Operation:
        session = f"session-{rng.randrange(6)}"
        keys = tuple(rng.sample("abcdef", rng.choice((1, 1, 2))))
        wait_ms, terms = rng.choice((0, 5_000)), rng.choice(TERMS)
        token = cluster.machine.last_token
        operations: tuple[Operation, ...] = (
            OpenSession(session, 3_000, rng.choice((None, "olga"))),
            Acquire(keys, session, wait_ms=wait_ms, request_id=rng.choice((None, 1, "x"))),
            Acquire(keys, f"i{rng.randrange(99)}", ttl_ms=2_000, wait_ms=wait_ms, terms=terms),
            Acquire(keys, session, wait_ms=wait_ms, terms=terms),
            Release(session, token),
            Complete(session, token, "result", 9_000),
            ForceRelease(keys[0], None, "hung", "olga"),
        )
        return rng.choice(operations)

    for _ in range(200):
        cluster.do(anything(), rng.choice((0, 100, 400)))
    for incarnation in (1, 2):
        keep_holds = rng.choice((True, False))
        before = cluster.machine.counts()
        cluster = restored(cluster.backup(), keep_holds=keep_holds, incarnation=incarnation)
        assert cluster.machine.counts().holds == (before.holds if keep_holds else 0)
        for _ in range(100):
            cluster.do(anything(), rng.choice((0, 100, 400)))


@pytest.mark.parametrize("sessions", [100, 1000])
def test_invariants_hold_after_a_restore_that_drops_many_sessions(sessions: int) -> None:
    machine = Machine()
    opened = tuple(
        (Origin("n1", 1, number), OpenSession(f"{number:032x}", 10_000, "worker"))
        for number in range(1, sessions + 1)
    )
    machine.apply(Entry(term=1, elapsed_ms=0, operations=opened))
    begin_incarnation(machine, 1, keep_holds=False)
    check_invariants(machine)
    assert machine.counts().sessions == 0
