"""Tests of the blocking client under seeded interleavings of its threads and event loop, also with planted bugs.

`HOLDFAST_TEST_THREAD_SEEDS=20000` tries more seeds. Seeds from 500,000 lose locks of `acquire_lock` on one key, and seeds from
1,000,000 take locks with `transaction=`.
"""

import os
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

import holdfast
from holdfast.api.blocking.driver import BlockingDriver
from holdfast.api.blocking.loop_thread import LoopThread
from holdfast.locks.sessions.claim_tables import KeyClaims
from holdfast.locks.sessions.claims import Claim
from holdfast.locks.sessions.hold import ClientHold
from holdfast.locks.sessions.session import Session
from holdfast.locks.transactions.keeping import KeepingBlock
from holdfast_jepsen.threads import workload
from holdfast_jepsen.threads.network import LOOP_FAULTS, STREAM_FAULTS
from holdfast_jepsen.threads.workload import (
    FAULTS,
    FIRST_LOSS_SEED,
    FIRST_TRANSACTION_SEED,
    LOSSES,
    RELEASING_HANDLER,
    SIGNALS,
    run_seed,
)

SEEDS = range(int(os.environ.get("HOLDFAST_TEST_THREAD_SEEDS", "300")))
GATE_SEEDS = [*range(45), *range(FIRST_LOSS_SEED, FIRST_LOSS_SEED + 15)]
TRANSACTION_SEEDS = range(FIRST_TRANSACTION_SEED, FIRST_TRANSACTION_SEED + len(SEEDS) // 15)
LOSS_SEEDS = range(FIRST_LOSS_SEED, FIRST_LOSS_SEED + len(SEEDS))
ERRORS = ("ClientClosed", "LockLost", "KeyHeld", "InDoubt", "UnknownOutcome")

# An interrupt may come after a coroutine or a socket was created, and before it was stored.
pytestmark = pytest.mark.filterwarnings(
    "ignore:coroutine .* was never awaited:RuntimeWarning", "ignore:unclosed <:ResourceWarning"
)


def test_harness_knows_every_mutex_under_which_it_may_switch_threads():
    """A switch under a real mutex hangs the scheduler at a rare seed. Give a new one a `ScheduledLock`, and list it here."""
    package = Path(holdfast.__file__).parent
    mutexes = Counter(
        path.relative_to(package).as_posix()
        for path in package.rglob("*.py")
        if workload._is_traced(str(path))
        for _ in re.findall(r"threading\.(?:R?Lock|Condition)[()]", path.read_text())
    )
    replaced = {"api/blocking/client.py": 2, "locks/acquiring/core.py": 1}
    with_timeout, only_for_unpickled = (
        "api/blocking/thread_streams.py",
        "api/blocking/loop_thread.py",
    )
    assert mutexes == replaced | {with_timeout: 1, only_for_unpickled: 1}


@pytest.mark.slow
def test_first_interleavings_break_no_invariant():
    for seed in GATE_SEEDS:
        assert run_seed(seed).violations == [], f"seed {seed}"


@pytest.mark.slow
def test_no_interleaving_frees_or_strands_the_keys_of_a_transaction():
    reached = Counter()
    for seed in TRANSACTION_SEEDS:
        report = run_seed(seed)
        assert report.violations == [], f"seed {seed}"
        reached += report.reached
    assert {"commit", "rollback"} <= set(reached)


@pytest.mark.release
def test_interleavings_expose_a_lock_that_ends_before_its_transaction(monkeypatch):
    monkeypatch.setattr(KeepingBlock, "keep", lambda *_: None)
    found = (each for seed in TRANSACTION_SEEDS for each in run_seed(seed).violations)
    assert any("under a running body" in each for each in found)


@pytest.mark.release
@pytest.mark.timeout(max(300, len(SEEDS)))
def test_no_interleaving_breaks_an_invariant():
    reached = Counter()
    for seed in SEEDS:
        report = run_seed(seed)
        assert report.violations == [], f"seed {seed}"
        reached += report.reached
    expected = [*FAULTS, *filter(None, SIGNALS), *ERRORS, "recover", "Declined", "hedge limited"]
    expected += [f"{each} on the direct stream" for each in STREAM_FAULTS]
    expected += [f"{each} on the loop" for each in LOOP_FAULTS]
    assert [each for each in expected if not reached[each]] == []


@pytest.mark.release
@pytest.mark.timeout(max(300, len(SEEDS)))
def test_lost_lock_blocks_its_key_until_its_release_in_every_interleaving():
    reached = Counter()
    for seed in LOSS_SEEDS:
        report = run_seed(seed)
        assert report.violations == [], f"seed {seed}"
        reached += report.reached
    expected = [*LOSSES, "interrupt", RELEASING_HANDLER, "refused by a lost lock"]
    assert [each for each in expected if not reached[each]] == []


@pytest.mark.release
@pytest.mark.parametrize(
    ("owner", "name", "mistake", "violation"),
    [
        (KeyClaims, "add_lost", lambda _, claim: claim.end(), "two threads have an unreleased"),
        (Claim, "end", lambda _: None, "stays blocked in the client"),
    ],
)
def test_lost_locks_expose_each_injected_bug(monkeypatch, owner, name, mistake, violation):
    monkeypatch.setattr(owner, name, mistake)
    assert any(violation in each for seed in LOSS_SEEDS for each in run_seed(seed).violations)


@pytest.mark.release
def test_thread_interleaving_is_deterministic_per_seed():
    assert [run_seed(seed) for seed in range(8)] == [run_seed(seed) for seed in range(8)]


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *TRANSACTION_SEEDS[:3]])
def test_command_repeats_a_seed_as_it_runs_after_others(seed):
    run_seed(seed)
    report = run_seed(seed)
    command = [sys.executable, "-m", "holdfast_jepsen.threads", str(seed)]
    printed = subprocess.run(command, capture_output=True, text=True, check=True).stdout  # noqa: S603 - this interpreter
    assert printed.startswith(f"{report.lines} lines; reached {dict(report.reached)}")


def list_holds_before_the_session_ends(monkeypatch):
    """Plant a bug: a closing client keeps only the holds that it had when it began to close, but still delivers grants."""
    start_shutdown, create_driver = LoopThread._start_shutdown, BlockingDriver.__init__

    def list_and_shut_down(thread, closing):
        sessions = thread.core.sessions
        listed = {hold for hold in thread.core.holds._holds if hold.users}
        sessions._select_holds_to_keep = lambda lost: [each for each in lost if each in listed]
        start_shutdown(thread, closing)

    class NeverStopped:
        is_stopped = False

        def __init__(self, thread):
            self.run_coroutine, self.call_soon = thread.run_coroutine, thread.call_soon
            self.guard = thread.guard

    monkeypatch.setattr(LoopThread, "_start_shutdown", list_and_shut_down)
    monkeypatch.setattr(
        BlockingDriver,
        "__init__",
        lambda driver, thread, core: create_driver(driver, NeverStopped(thread), core),
    )


def deliver_after_the_session_ended(monkeypatch):
    """Plant a bug: a caller takes its grant even if the session has already released it."""
    enter = ClientHold.enter
    monkeypatch.setattr(ClientHold, "enter", lambda *arguments: enter(*arguments) or True)
    monkeypatch.setattr(ClientHold, "begin_work", lambda *_: None)
    monkeypatch.setattr(ClientHold, "raise_if_lost", lambda _: None)
    monkeypatch.setattr(Session, "is_healthy", lambda _: True)


def close_a_lost_session(monkeypatch):
    clean_up = Session._clean_up_at_cluster
    monkeypatch.setattr(
        Session, "_clean_up_at_cluster", lambda *first, may_close: clean_up(*first, may_close=True)
    )


def forget_an_interrupted_acquire(monkeypatch):
    monkeypatch.setattr(BlockingDriver, "give_back", lambda *_: None)


@pytest.mark.parametrize(
    ("plant", "violation"),
    [
        (list_holds_before_the_session_ends, "under a running body"),
        (deliver_after_the_session_ended, "under a running body"),
        (deliver_after_the_session_ended, "twice"),
        (deliver_after_the_session_ended, "started under the lost token"),
        (close_a_lost_session, "under a running body"),
        (forget_an_interrupted_acquire, "stranded"),
    ],
)
@pytest.mark.release
def test_random_thread_interleavings_expose_each_injected_bug(monkeypatch, plant, violation):
    plant(monkeypatch)
    seeds = range(
        2_000
    )  # the rarest mistake shows in one seed of 150, and every edit of the client changes which
    assert any(violation in each for seed in seeds for each in run_seed(seed).violations)


@pytest.mark.slow
def test_result_that_differs_from_the_bodys_is_reported(monkeypatch):
    charge = workload._Run.charge_body
    monkeypatch.setattr(workload._Run, "charge_body", lambda run, key: -charge(run, key))
    found = (each for seed in GATE_SEEDS for each in run_seed(seed).violations)
    assert any("which no body has returned" in each for each in found)
