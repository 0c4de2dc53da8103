"""Tests of the lock table against a naive reference model that uses lists and scans instead of indexes and heaps.

Hypothesis generates log entries (batches, repeats, gaps, newer boots, time). Both must give every origin the same
outcomes, show the same locks, keep the same event log, and agree on tokens and time. After every entry the invariants
hold, and a table that is restored from a snapshot of any moment continues identically. From format level 7 on, the
table also moves its records into a store at arbitrary moments, which must not change anything.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import Final

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule
from reference.strategies import sends

from holdfast.table.formats import stored_records
from holdfast.table.formats.levels import (
    ATTEMPTS_LEVEL,
    DOUBT_DETAILS_LEVEL,
    HIGHEST_LEVEL,
    PAYMENTS_LEVEL,
    REFUSING_PERIODS_LEVEL,
    STORED_RECORDS_LEVEL,
)
from holdfast.table.limits.definitions import Limits
from holdfast.table.once import attempts, done_records, generations, verification
from holdfast.table.operations import (
    Acquire,
    Attempt,
    Operation,
    ReopenSession,
    ReopenWithSilence,
    Terms,
)
from holdfast.table.queries import scanning
from holdfast_jepsen.sim.table import life_cycle, transfers
from holdfast_jepsen.sim.table.operations import (
    FEW_BYTES,
    FEW_RECORDS,
    KEYS,
    TIGHT,
    WIDE,
    Aimed,
    attempt_walk_operation,
    doubt_walk_operation,
    payment_walk_operation,
    store_walk_operation,
    walk_operation,
)
from holdfast_jepsen.sim.table.pair import Pair, Sends

STORE_ACTIONS: Final = (Pair.build_store, Pair.attach_store, Pair.restore_beside_store)


class MachineAgainstModel(RuleBasedStateMachine):
    """A Hypothesis state machine that applies the same log entries to the lock table and to its reference model."""

    pair: Pair

    @initialize(
        limits=st.sampled_from((WIDE, TIGHT, FEW_RECORDS, FEW_BYTES)),
        level=st.sampled_from((HIGHEST_LEVEL, HIGHEST_LEVEL, STORED_RECORDS_LEVEL, 1)),
    )
    def begin(self, limits: Limits, level: int) -> None:
        self.pair = Pair(limits, level)

    @rule(
        sends=sends,
        elapsed_ms=st.sampled_from((0, 0, 1, 40, 120, 400, 9_000)),
        term=st.sampled_from((1, 1, 1, 1, 1, 2)),
    )
    def apply(self, sends: Sends, elapsed_ms: int, term: int) -> None:
        self.pair.step(sends, elapsed_ms, term)

    @rule()
    def restore(self) -> None:
        self.pair.restore()

    @rule(seed=st.integers(0, 1_000), count=st.integers(1, 6))
    def continue_life_cycle(self, seed: int, count: int) -> None:
        rng = random.Random(seed)  # noqa: S311 -- reproducible
        for _ in range(count):
            step = life_cycle.draw_next_step(rng, self.pair.model, "a")
            self.pair.step([("n1", "next", step)], rng.choice((0, 0, 40)), 1)

    @rule(keep_holds=st.booleans())
    def restore_from_backup(self, keep_holds: bool) -> None:
        self.pair.restore_from_backup(keep_holds=keep_holds)

    @rule()
    def raise_level(self) -> None:
        self.pair.level = min(HIGHEST_LEVEL, self.pair.level + 1)

    @rule(action=st.sampled_from(STORE_ACTIONS))
    def use_store(self, action: Callable[[Pair], None]) -> None:
        action(self.pair)

    @invariant()
    def agree(self) -> None:
        self.pair.agree()

    def teardown(self) -> None:
        if hasattr(self, "pair"):
            self.pair.agree_on_reads()


TestMachineAgainstModel = MachineAgainstModel.TestCase
TestMachineAgainstModel.settings = settings(max_examples=60, stateful_step_count=20, deadline=None)


def walk(
    seed: int,
    limits: Limits,
    draw: Callable[[random.Random], Operation | Aimed] = walk_operation,
    level: int = 1,
    raised_at: int = 10,
) -> Counter[str]:
    """Apply 100 random log entries to the lock table and its reference model, and count the cases that occurred.

    Entry number `raised_at` raises the format level to `level`.
    """
    rng = random.Random(seed)  # noqa: S311 -- a reproducible walk
    pair = Pair(limits)
    term = 1
    for number in range(1, 101):
        pair.level = level if number >= raised_at else 1
        steps = ("next",) * 30 + ("seen", "gap", "boot")
        sent: Sends = [
            (rng.choice(("n1", "n2")), rng.choice(steps), draw(rng))
            for _ in range(rng.choice((0, 1, 1, 2, 4, 8)))
        ]
        term += rng.random() < 0.05
        pair.step(sent, rng.choice((0,) * 6 + (1, 20, 20, 20, 60, 60, 200, 9_000)), term)
        has_store = pair.level >= STORED_RECORDS_LEVEL
        for action in STORE_ACTIONS if has_store else ():
            if rng.random() < 0.2:
                action(pair)
        pair.agree()
        if rng.random() < 0.1:
            if not has_store or rng.random() < 0.2:
                pair.restore()
            pair.agree_on_reads()
    pair.agree_on_reads()
    return pair.met + Counter(pair.model.totals)


MET: Final = """
Cancelled released False | Cancelled released True | Checkpointed | Closed released False | Closed released True | Completed
completed, and forgotten | Detached | ForceReleased | Passed | Queued | Released | Renewed forced False | Renewed forced True
Resolved resolved False | Resolved resolved True | SessionOpened created False | SessionOpened created True
Withdrawn removed False | Withdrawn removed True
granted exclusive | granted shared | granted shared of a few | granted into a phase | granted with notes
granted with several fences | granted past the horizon | granted after released | granted after completed
granted after expired | granted after forced | granted after a floor | granted after a resolution
refused bad_request | refused no_such_session | refused session_expired | refused not_held | refused conflict | refused held
refused wait_timeout | refused closed | refused in_doubt | refused already_done | refused deadlock | refused limit_reached
ended released | ended completed | ended expired | ended forced | circle of 1 | circle of 2 | circle through a queue
limit keys_held_max | limit waiters_max | limit waiters_per_key_max | limit done_max | limit done_bytes_max
limit checkpoints_max | limit checkpoint_bytes_max | limit quota.sessions:owner o1 | limit quota.holds:a
later Granted | later Withdrawn | later Detached | later refused wait_timeout | later refused session_expired
later refused in_doubt | later refused already_done
limit quota.holds:owner o1 | limit quota.waiters:a | limit quota.waiters:owner o1
"""


@pytest.mark.slow
@pytest.mark.parametrize("chunk", range(3))
def test_random_operation_sequences_match_the_reference_model(chunk: int) -> None:
    """Random sequences of lock operations must give the same results as a simple reference implementation.

    Every kind of result must also occur, because sequences that do nothing interesting would match too.
    """
    met: Counter[str] = Counter()
    for seed in range(1_000 * chunk, 1_000 * chunk + 14):
        met += walk(seed, WIDE)
        met += walk(seed, TIGHT)
    assert cases_of(MET) - set(met) == set()


MET_AT_LEVEL_5: Final = """
attempt completed | attempt failed | attempt unclean | attempt no_effect | attempt unused | attempt expired | attempt forced
recovery completed | recovery failed | recovery unclean | recovery no_effect | recovery unused | recovery expired | recovery forced
granted to recover | granted after a failure | unfinished end kept | unclean end inherited | checkpoint evicted
completed some keys | marked done | marked done after in_doubt | marked done after delay | marked done after done
refused payload_mismatch | later refused payload_mismatch | later refused limit_reached | later refused in_doubt
limit done_max | limit done_bytes_max | limit checkpoints_max | limit checkpoint_bytes_max
"""


@pytest.mark.slow
def test_random_operations_at_format_level_5_match_the_reference_model() -> None:
    met: Counter[str] = Counter()
    for seed in range(90):
        limits = (WIDE, FEW_RECORDS, FEW_BYTES)[seed % 3]
        met += walk(seed, limits, attempt_walk_operation, ATTEMPTS_LEVEL)
    assert cases_of(MET_AT_LEVEL_5) - set(met) == set()


MET_AT_LEVEL_7: Final = """
store attached | store attached late | restored beside a store | lapsed record touched | completed, and forgotten
unclean end evicted | unclean end outlived a newer one | limit in_doubt_max | limit sessions_max | limit done_max
limits already set | limits changed meanwhile | retry outside of the bounds | limit quota.holds:b | limit quota.waiters:b
above sessions_max | above keys_held_max | above done_max | above done_bytes_max | above in_doubt_max
above unclean_max | above checkpoints_max
"""
STORE_WALKS: Final = 60


@pytest.mark.slow
def test_random_operations_with_disk_store_and_limit_changes_match_the_reference_model(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    met: Counter[str] = Counter()
    monkeypatch.setattr(done_records, "EXPIRIES_PER_MS", 0)
    for seed in range(STORE_WALKS):
        # Four keys never exceed the shipped sizes. A negative allowance leaves the deletions to large entries.
        monkeypatch.setattr(done_records, "EXPIRIES_PER_ENTRY", (16, 0, -6, -6)[seed % 4])
        monkeypatch.setattr(stored_records, "READ_AHEAD_RECORDS", (1, 2, 256)[seed % 3])
        monkeypatch.setattr(scanning, "KEYS_PER_STEP", (1, 2, 256)[seed % 3])
        limits = (WIDE, WIDE, TIGHT, FEW_RECORDS, FEW_BYTES)[seed % 5]
        met += walk(seed, limits, store_walk_operation, STORED_RECORDS_LEVEL, 1 + seed % 7 * 6)
    assert cases_of(MET_AT_LEVEL_7) - set(met) == set()


MET_AT_LEVEL_8: Final = """
body in doubt no_effect | body in doubt failed | body in doubt expired | body in doubt forced | body in doubt unused
lookup in doubt no_effect | lookup in doubt failed | lookup in doubt expired | lookup in doubt forced | lookup in doubt unused
lookup of a free key failed | lookup of a free key expired | lookup of a free key forced | lookup of a free key unused
pending in doubt failed | pending in doubt expired | pending in doubt unused | pending in doubt no_effect
pending of a free key failed | pending of a free key expired | pending of a free key forced | pending of a free key unused
mark body after lookup | mark lookup after body | mark body after not_done | mark not_done after not_done
mark pending after pending | mark body refused | mark not_done refused | mark pending refused | reopened by a lookup
granted after later attempts | granted while pending | granted when overdue | granted with a generation
refused as pending | later refused as pending | refused declined | later refused declined | later refused payload_mismatch
generation expired | generation extended | no room for a generation | no room for arguments
level rose in a doubt | level rose over a doubt | store attached late | restored beside a store
"""


@pytest.mark.slow
def test_random_operations_at_format_level_8_match_the_reference_model(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    met: Counter[str] = Counter()
    monkeypatch.setattr(attempts, "KEPT_BYTES_PER_KEY", 0)
    for seed in range(40):
        monkeypatch.setattr(attempts, "KEPT_BYTES_MIN", (6, 1 << 20)[seed % 2])
        monkeypatch.setattr(generations, "RETAIN_MS", (300, 300, 60_000)[seed % 3])
        monkeypatch.setattr(generations, "EXPIRIES_PER_ENTRY", (1, 16)[seed % 2])
        limits = (WIDE, WIDE, WIDE, FEW_RECORDS, replace(WIDE, in_doubt_max=2))[seed % 5]
        met += walk_through_doubts(seed, limits)
    assert cases_of(MET_AT_LEVEL_8) - set(met) == set()


def walk_through_doubts(seed: int, limits: Limits) -> Counter[str]:
    """Apply random operations, mostly valid for their key's state, to the table and the model. Count the cases that occurred."""
    rng = random.Random(seed)  # noqa: S311 -- a reproducible walk
    pair = Pair(limits, STORED_RECORDS_LEVEL)
    for number in range(250):
        if rng.random() < 0.15:
            rng.choice((*STORE_ACTIONS, Pair.restore))(pair)
        if number == seed % 4 * 12:
            pair.level = DOUBT_DETAILS_LEVEL
        fitting = life_cycle.draw_next_step(rng, pair.model, rng.choice("aab"))
        step = fitting if rng.random() < 0.8 else doubt_walk_operation(rng)
        pair.step([("n1", "next", step)], rng.choice((*(0,) * 6, 1, 20, 200)), 1)
        pair.agree()
        pair.model.drop_finished_requests()
    pair.agree_on_reads()
    return pair.met + Counter(pair.model.totals)


MET_WITH_MISSING_RECORDS: Final = """
imported added | imported updated | imported unchanged | imported already_done | imported held | imported other_arguments
imported other_result | imported other_attempt | imported other_idempotency_key | import skipped an incarnation
import beyond in_doubt_max | import beyond done_max | import beyond done_bytes_max | limit verification_periods
VerificationChanged | granted in a period | period after a restore | lookup of a free key expired | granted while pending
refused bad_request | lapsed record touched | store attached late | restored beside a store
"""


@pytest.mark.slow
def test_verification_periods_restores_and_imports_match_the_reference_model(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    met: Counter[str] = Counter()
    monkeypatch.setattr(attempts, "KEPT_BYTES_PER_KEY", 0)
    monkeypatch.setattr(done_records, "EXPIRIES_PER_MS", 0)
    monkeypatch.setattr(generations, "RETAIN_MS", 600)
    for seed in range(12):
        monkeypatch.setattr(attempts, "KEPT_BYTES_MIN", (6, 1 << 20)[seed % 2])
        monkeypatch.setattr(done_records, "EXPIRIES_PER_ENTRY", (16, -1, -1)[seed % 3])
        monkeypatch.setattr(scanning, "KEYS_PER_STEP", (1, 2, 256)[seed % 3])
        monkeypatch.setattr(verification, "PERIODS_MAX", (1, 2, 100)[seed % 3])
        limits = (WIDE, WIDE, FEW_BYTES, FEW_RECORDS, replace(WIDE, in_doubt_max=2))[seed % 5]
        met += walk_with_missing_records(seed, limits)
    assert cases_of(MET_WITH_MISSING_RECORDS) - set(met) == set()


def walk_with_missing_records(seed: int, limits: Limits) -> Counter[str]:
    """Apply random attempts, imports, verification requests and restores, and count the cases that occurred."""
    rng = random.Random(seed)  # noqa: S311 -- a reproducible walk
    pair = Pair(limits, STORED_RECORDS_LEVEL)
    pair.may_drop_new_events = True
    for number in range(150):
        if rng.random() < 0.15:
            rng.choice((*STORE_ACTIONS, Pair.restore))(pair)
        if number % 60 == 10 + seed % 3 * 15:
            pair.restore_from_backup(keep_holds=rng.random() < 0.5)
        if number == seed % 4 * 8:
            pair.level = DOUBT_DETAILS_LEVEL
        step: Operation = life_cycle.draw_next_step(rng, pair.model, rng.choice("aab"))
        if (chance := rng.random()) < 0.25:
            step = transfers.draw_import(rng, pair.model, KEYS)
        elif chance < 0.4:
            step = transfers.draw_verification_request(rng)
        pair.step([("n1", "next", step)], rng.choice((*(0,) * 5, 1, 20, 200, 200)), 1)
        pair.agree()
        if number % 5 == 0:
            pair.agree_on_reads()
        pair.model.drop_finished_requests()
    return pair.met + Counter(pair.model.totals)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_reports_of_other_clusters_match_the_reference_model(seed, monkeypatch):
    monkeypatch.setattr(verification, "PERIODS_MAX", (1, 100)[seed % 2])
    rng = random.Random(seed)  # noqa: S311 -- a reproducible walk
    pair, names = Pair(WIDE, PAYMENTS_LEVEL), ["0" * 32]
    pair.may_drop_new_events = True
    for number in range(100):
        if number % 10 == 9:
            pair.restore()
            names += (pair.model.cluster_id or names[0], f"{number:032}")
        if number == 70:
            pair.restore_from_backup(keep_holds=rng.random() < 0.5)
        step: Operation = life_cycle.draw_next_step(rng, pair.model, rng.choice("aab"))
        if (chance := rng.random()) < 0.2:
            prefixes = rng.choice((("",), ("a",), ("a/", "b"), ("b", "c")))
            step = ReopenSession(f"late-{number}", 300, None, rng.choice(names[-4:]), prefixes)
        elif chance < 0.4:
            step = transfers.draw_verification_request(rng)
        pair.step([("n1", "next", step)], rng.choice((0, 20, 200)), 1)
        pair.agree()


@pytest.mark.slow
def test_stray_clients_match_the_reference_model():
    refusals = 0
    for seed in range(6):
        rng, pair = random.Random(seed), Pair(WIDE, HIGHEST_LEVEL)  # noqa: S311 -- a reproducible walk
        pair.may_drop_new_events = True
        for number in range(150):
            if number % 10 == 9:
                pair.restore()
            if number == 100:
                pair.restore_from_backup(keep_holds=rng.random() < 0.5)
            steps: list[Operation] = [life_cycle.draw_next_step(rng, pair.model, rng.choice("aab"))]
            if rng.random() < 0.2:
                session, first = f"late-{number // 3}", pair.model.first_done
                age_ms = 0 if first is None else pair.model.now - first
                silence_ms = rng.choice((0, age_ms // 2, age_ms * 499 // 500 - rng.randrange(2)))
                steps = [
                    ReopenWithSilence(session, 300, None, f"{number % 4:032}", ("c",), silence_ms),
                    Acquire(("d",), session, terms=Terms(attempt=Attempt("d", "digest", True))),
                ]
            pair.step([("n1", "next", each) for each in steps], rng.choice((0, 0, 20, 200)), 1)
            pair.agree()
        refusals += pair.model.totals.get("attempt of a stray refused", 0)
    assert refusals > 10


MET_AT_LEVEL_13: Final = {
    "attempt without a lookup refused",
    "waiter without a lookup refused",
    "grant unconfirmed",
    "lookup refused the doubt of a payment",
    "an operator's result replaces an outcome",
}


@pytest.mark.slow
def test_rules_of_level_13_match_the_reference_model_before_and_after_the_upgrade():
    met: set[str] = set()
    for seed in range(10):
        rng, pair = random.Random(seed), Pair(WIDE, REFUSING_PERIODS_LEVEL - 1)  # noqa: S311 -- a reproducible walk
        pair.may_drop_new_events = True
        for number in range(200):
            if number == 10 * seed:
                pair.level = REFUSING_PERIODS_LEVEL
            if number == 160:
                pair.restore_from_backup(keep_holds=rng.random() < 0.5)
            step = life_cycle.draw_next_step(rng, pair.model, rng.choice("aab"))
            if (chance := rng.random()) < 0.1:
                step = transfers.draw_verification_request(rng)
            elif chance < 0.12:
                step = transfers.draw_import(rng, pair.model, ("a", "b"))
            pair.step([("n1", "next", step)], rng.choice((0, 0, 20, 200)), 1)
            pair.agree()
        met |= pair.model.totals.keys()
    assert met >= MET_AT_LEVEL_13


MET_AT_LEVEL_9: Final = """
reopened | reopened after waiting | result restored | result expired while reopened | result expired beside a waiter
reopened key left with news | reopened key left without news | complete repeated after a reopening
granted with a note | granted with an empty note | granted with a first age | granted a doubt in a period
note refused | empty note removed | lookup refused a key with a note | payment outlasted an outage
an operator's result awaits its booking
import replaced a note | imported other_attempt | no room for arguments | limit done_max | limit in_doubt_max
period after a restore | store attached late | restored beside a store
"""


@pytest.mark.slow
def test_random_payments_at_format_level_9_match_the_reference_model(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    met: Counter[str] = Counter()
    monkeypatch.setattr(attempts, "KEPT_BYTES_PER_KEY", 0)
    monkeypatch.setattr(done_records, "EXPIRIES_PER_MS", 0)
    for seed in range(40):
        monkeypatch.setattr(attempts, "KEPT_BYTES_MIN", (6, 1 << 20, 1 << 20)[seed % 3])
        monkeypatch.setattr(done_records, "EXPIRIES_PER_ENTRY", (16, -1, -1, -1)[seed % 4])
        limits = (WIDE, WIDE, FEW_BYTES, FEW_RECORDS, replace(WIDE, in_doubt_max=2))[seed % 5]
        met += walk_through_payments(seed, limits)
    assert cases_of(MET_AT_LEVEL_9) - set(met) == set()


def walk_through_payments(seed: int, limits: Limits) -> Counter[str]:
    """Apply random operations, mostly payment steps, to the table and the model. Count the cases that occurred."""
    rng = random.Random(seed)  # noqa: S311 -- a reproducible walk
    pair = Pair(limits, DOUBT_DETAILS_LEVEL)
    pair.may_drop_new_events = True
    for number in range(300):
        if rng.random() < 0.15:
            rng.choice((*STORE_ACTIONS, Pair.restore))(pair)
        if rng.random() < 0.005:
            pair.restore_from_backup(keep_holds=rng.random() < 0.5)
        if number == seed % 4 * 10:
            pair.level = PAYMENTS_LEVEL
        if number == 200:
            pair.level = HIGHEST_LEVEL
        pair.outage_ms += 5_000 * (rng.random() < 0.05)
        key = rng.choice("ab")
        steps: tuple[Operation | Aimed, ...] = (
            life_cycle.draw_payment_step(rng, pair.model, key),
            life_cycle.draw_next_step(rng, pair.model, key),
            payment_walk_operation(rng),
            transfers.draw_import(rng, pair.model, rng.choice((KEYS, ("c",), ("c",)))),
        )
        (step,) = rng.choices(steps, (10, 5, 2, 3))
        pair.step([("n1", "next", step)], rng.choice((*(0,) * 6, 1, 20, 200, 400)), 1)
        pair.agree()
        if number % 10 == 0:
            pair.agree_on_reads()
        pair.model.drop_finished_requests()
    return pair.met + Counter(pair.model.totals)


def cases_of(text: str) -> set[str]:
    return {each.strip() for line in text.strip().splitlines() for each in line.split("|")}
