"""Tests of the check of what Redis promises across a failover: on written histories, on real servers, and in live runs."""

from __future__ import annotations

import asyncio
import contextlib
from unittest import mock

import pytest
from live_runs import live

from holdfast.table.operations import Terms
from holdfast_jepsen.checker.failovers import Failover
from holdfast_jepsen.history import Belief, History, Lease, Operation
from holdfast_jepsen.live import redis_mutants, stores
from holdfast_jepsen.live.client import LiveClient, PersistentHistory, RunClock
from holdfast_jepsen.live.processes import poll
from holdfast_jepsen.live.verdict import LiveResult, check_across_failovers, check_history
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.units import SECOND
from holdfast_jepsen.workload import long_lived

ARRIVES_SECONDS = 30.0
"""A bound for a busy machine, not a figure."""
REWINDS = ("--store", "redis", "--workload", "long-lived", "--nemesis", "rewind", "--seed", "1")


def write_history(*holds, limit=2):
    """Return a history of holds of one key, each given as its first and last second. Hold N has the token N and the session `cN`.

    With `limit=0`, the first hold is a reader and the others are writers. Each session's renewals are answered at 8 s and 13 s.
    """
    history = History()
    for token, (begun, ended) in enumerate(holds, start=1):
        name, is_shared = f"c{token}", bool(limit) or token == 1
        granted = Operation(
            name, "acquire", ("k",), name, begun * SECOND, begun * SECOND, "ok", token
        )
        granted.shared, granted.limit = is_shared, limit
        history.operations.append(granted)
        history.beliefs.append(
            Belief(name, "k", token, begun * SECOND, ended * SECOND, not is_shared)
        )
        history.leases += [Lease(name, at * SECOND - 1, 15 * SECOND, at * SECOND) for at in (8, 13)]
    return history


def fail_over(last_token, **deadlines):
    """Return a failover at 10 s. The replica knows the sessions `c1` and `c2`, by default until 23 s."""
    seconds = {"c1": 23, "c2": 23} | deadlines
    return Failover(10 * SECOND, last_token, {name: at * SECOND for name, at in seconds.items()})


def judge(history, *failovers):
    result = LiveResult(history=history)
    check_across_failovers(result, failovers)
    return result


@pytest.mark.parametrize(
    ("holds", "failovers", "verdict"),
    [
        pytest.param([(1, 20), (9, 11), (11, 20)], [], "valid", id="within the limit"),
        pytest.param([(1, 20), (9, 13), (11, 20)], [], "invalid", id="no failover"),
        pytest.param([(1, 20), (9, 13), (11, 20)], [fail_over(1)], "valid", id="lost grant"),
        pytest.param([(1, 20), (9, 13), (11, 20)], [fail_over(2)], "invalid", id="kept grant"),
        pytest.param(
            [(1, 20), (9, 14), (11, 20)], [fail_over(1)], "invalid", id="beyond the renewal"
        ),
        pytest.param(
            [(1, 20), (7, 13), (9, 13)], [fail_over(1)], "invalid", id="before the failover"
        ),
        pytest.param(
            [(1, 20), (11, 13), (12, 13)], [fail_over(1, c3=23)], "invalid", id="new grants"
        ),
        pytest.param(
            [(1, 20), (2, 13), (12, 20)], [fail_over(2, c2=12)], "valid", id="lost renewal"
        ),
        pytest.param(
            [(1, 20), (2, 13), (11, 20)],
            [fail_over(2, c2=12)],
            "invalid",
            id="before the kept deadline",
        ),
    ],
)
def test_limit_may_be_exceeded_only_by_a_lost_permit_until_its_renewal(holds, failovers, verdict):
    assert judge(write_history(*holds), *failovers).verdict == verdict


@pytest.mark.parametrize(("last_token", "verdict"), [(0, "valid"), (1, "invalid")])
def test_writer_may_enter_only_beside_a_lost_reader(last_token, verdict):
    history = write_history((9, 13), (11, 12), limit=0)
    assert judge(history, fail_over(last_token)).verdict == verdict


def test_excused_permits_are_counted_in_the_report():
    [fact] = judge(write_history((1, 20), (9, 13), (11, 20)), fail_over(1)).facts
    assert fact.endswith("0 overlaps of locks, 1 permits above a limit")


def test_check_of_every_other_run_reports_an_exceeded_limit():
    result = LiveResult(history=write_history((1, 20), (9, 13), (11, 20)))
    check_history(result)
    message = "tokens 1, 2, 3 were all trusted as permits of k, whose limit is 2, for 2.000 s"
    assert message in result.violations


@pytest.fixture
def plant():
    """Return a function that plants a mutant of the Redis store until the test ends."""
    yield lambda name: redis_mutants.BY_NAME[name]()
    mock.patch.stopall()


@pytest.mark.usefixtures("redis_server")
@pytest.mark.parametrize("mutant", redis_mutants.BY_NAME)
def test_every_mutant_finds_the_code_that_it_changes(plant, mutant):
    plant(mutant)


async def hold_permits_across_a_failover(tmp_path):
    """Return the result of a run in which one of two permits is lost, and is granted again. It ends after two more renewals."""
    clock = RunClock(0)
    history = PersistentHistory(tmp_path / "history.jsonl")
    may_end = asyncio.Event()
    async with contextlib.AsyncExitStack() as stack:
        stack.callback(lambda: history.close(clock.now))
        store = await stack.enter_async_context(
            stores.run_store("redis", tmp_path, lambda: clock.now)
        )
        client = LiveClient(
            "c",
            world=clock,
            urls=[store.address.url],
            history=history,
            mix=long_lived.PARAMETERS,
            rng=Rng(1),
        )
        stack.push_async_callback(client.aclose)
        first, second, third = [
            await stack.enter_async_context(client.connect(6_000)) for _ in range(3)
        ]
        tasks = await stack.enter_async_context(asyncio.TaskGroup())
        stack.callback(may_end.set)

        async def wait_until(condition):
            async def is_met():
                return condition()

            assert await poll(is_met, ARRIVES_SECONDS, 0.01)

        async def take_permit(library):
            count, terms = len(history.beliefs), Terms(mode="shared", limit=2)
            tasks.create_task(
                client.hold(library, ("k",), lambda _: may_end.wait(), wait_ms=0, terms=terms)
            )
            await wait_until(lambda: len(history.beliefs) > count)

        async def wait_for_renewals(number):
            """Wait for renewals of the session of the newest permit."""
            session, since = history.beliefs[-1].process, clock.now
            await wait_until(
                lambda: (
                    sum(it.session == session and it.sent > since for it in history.leases)
                    >= number
                )
            )

        assert await second.acquire_lock("opens the session")
        await take_permit(first)
        await wait_for_renewals(1)  # the replica gets both sessions meanwhile
        await store.backup.take()
        await take_permit(second)
        await store.backup.restore()
        await take_permit(third)
        await wait_for_renewals(2)
    return judge(history, *store.failovers), store.failovers


@pytest.mark.release
@pytest.mark.usefixtures("redis_server")
async def test_holder_of_a_lost_permit_stops_at_its_next_renewal(tmp_path):
    result, [failover] = await hold_permits_across_a_failover(tmp_path)
    kept, lost, again = result.history.beliefs
    assert kept.token <= failover.last_token < lost.token
    assert failover.deadlines[kept.process] > failover.at
    assert lost.ended < min(kept.ended, again.ended)
    assert result.violations == []


@pytest.mark.release
@pytest.mark.usefixtures("redis_server")
async def test_permit_that_is_trusted_beyond_its_renewal_is_a_violation(tmp_path, plant):
    plant("hidden-loss")
    result, _ = await hold_permits_across_a_failover(tmp_path)
    [violation] = result.violations
    assert "were all trusted as permits of k, whose limit is 2" in violation


@pytest.mark.release
@pytest.mark.timeout(740)
@pytest.mark.usefixtures("redis_server")
def test_run_with_rewinds_is_valid(tmp_path):
    done = live(*REWINDS, "--time", "12", out=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "excused until a renewal after" in done.stdout


@pytest.mark.release
@pytest.mark.timeout(740)
@pytest.mark.usefixtures("redis_server")
@pytest.mark.parametrize(
    ("mutant", "violation"),
    [("extra-permit", "whose limit is 2"), ("stranded-shares", "after the callers have ended")],
)
def test_run_with_rewinds_and_a_planted_bug_is_invalid(tmp_path, mutant, violation):
    done = live(*REWINDS, "--time", "12", "--mutant", mutant, out=tmp_path)
    assert done.returncode == 1, done.stdout + done.stderr
    assert violation in done.stdout
