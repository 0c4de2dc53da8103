"""Tests that the simulator is deterministic and that its fixed seeds find no violation. `make torture` runs new seeds."""

from __future__ import annotations

import asyncio
import inspect
import os
import subprocess
import sys

import pytest

from holdfast_jepsen.command import main
from holdfast_jepsen.history import History
from holdfast_jepsen.nemesis import schedule
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.run import run
from holdfast_jepsen.sim.world import Actor, Livelock, World
from holdfast_jepsen.units import SECOND

pytestmark = pytest.mark.timeout(300)
SECONDS = 4.0
"""Of faults, in virtual time: a slice. `python -m holdfast_jepsen sim` runs longer ones."""

CORPUS = (3, 7, 12)
"""Seeds that are kept. Whoever finds a seed that was invalid adds it here, with what it was in the track record."""


def trace_hash_elsewhere(seed: int, hash_seed: str) -> str:
    """Return the trace hash of a simulated run in a subprocess with the given `PYTHONHASHSEED`."""
    program = f"from holdfast_jepsen.sim.run import run; print(run({seed}, fault_seconds={SECONDS}).trace_hash)"
    environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
    done = subprocess.run(  # noqa: S603
        [sys.executable, "-c", program], env=environment, capture_output=True, text=True, check=True
    )
    return done.stdout.strip()


@pytest.mark.release
def test_same_seed_gives_same_trace_across_processes() -> None:
    hashes = {trace_hash_elsewhere(11, hash_seed) for hash_seed in ("1", "2")}
    assert hashes == {run(11, fault_seconds=SECONDS).trace_hash}


@pytest.mark.slow
@pytest.mark.parametrize("seed", CORPUS)
def test_regression_seeds_cause_no_violation(seed: int) -> None:
    outcome = run(seed, run_options=RunOptions(scenario=""), fault_seconds=SECONDS)
    assert outcome.verdict == "valid", outcome.reasons


def test_closed_world_ends_an_eager_task_while_its_loop_runs() -> None:
    """aiohttp starts its handlers like this. Left to the collector, their cleanup would fail in a later test."""
    world, loops = World(), []
    actor = Actor(world, "node", clock=lambda: world.now, rate=1.0)

    async def handle() -> None:
        try:
            await actor.create_future()
        finally:
            loops.append(asyncio.get_running_loop())

    world.enter(actor)
    task = asyncio.Task(handle(), loop=actor, eager_start=True)
    world.enter(None)
    assert not task.done()
    world.close()
    assert loops == [actor]


def test_rng_output_is_pinned_and_streams_are_independent() -> None:
    """The simulator's random generator must never change its output, or saved seeds would not reproduce their runs."""
    stream = Rng(1, "a")
    assert [stream.bits(), stream.bits()] == [9868800280270855591, 9679365355088788091]
    assert Rng(1, "b").bits() != Rng(1, "a").bits() != Rng(2, "a").bits()


def test_fault_plan_is_deterministic_sorted_and_within_bounds() -> None:
    faults = schedule.draw(Rng(5, "faults"), begin=10, end=SECOND * 20)
    assert faults == schedule.draw(Rng(5, "faults"), begin=10, end=SECOND * 20)
    assert [f.at for f in faults] == sorted(f.at for f in faults)
    assert all(10 <= f.at < SECOND * 20 and f.kind in schedule.KINDS for f in faults)


def test_callbacks_are_delayed_while_an_actor_is_paused_and_dropped_after_it_is_killed() -> None:
    world = World()
    actor = Actor(world, "a", clock=lambda: world.now, rate=1.0)
    seen: list[tuple[str, int]] = []
    for name in ("one", "two"):
        world.at(10, lambda name=name: seen.append((name, world.now)), actor=actor)
    world.at(100, lambda: seen.append(("three", world.now)), actor=actor)
    world.at(5, lambda: actor.pause(50))
    world.at(200, lambda: seen.append(("never", world.now)), actor=actor)
    world.at(150, actor.kill)
    world.run(1000)
    assert seen == [("one", 55), ("two", 55), ("three", 100)]


def test_task_created_by_killed_actor_never_runs() -> None:
    """A simulated process that is killed in the middle of a callback still finishes that callback.

    Any task that the callback creates after the kill must never run, since a real process would be gone.
    """
    world = World()
    actor = Actor(world, "a", clock=lambda: world.now, rate=1.0)
    seen: list[int] = []

    async def work() -> None:
        seen.append(world.now)

    actor.kill()
    coro = work()
    actor.create_task(coro)
    world.run(10)
    assert (seen, inspect.getcoroutinestate(coro)) == ([], inspect.CORO_CLOSED)


def test_time_spent_in_loop_turn_delays_later_timers() -> None:
    world = World()
    actor = Actor(world, "a", clock=lambda: actor.present, rate=1.0)
    seen: list[tuple[str, int]] = []

    def turn() -> None:
        actor.spend(30)
        actor.spend(20)
        seen.append(("end of the turn", actor.present))
        actor.call_later(1e-7, lambda: seen.append(("timer", world.now)))

    world.at(10, turn, actor=actor)
    world.at(20, lambda: seen.append(("next turn", world.now)), actor=actor)
    world.run(1000)
    assert seen == [("end of the turn", 60), ("next turn", 60), ("timer", 161)]


@pytest.mark.release
@pytest.mark.parametrize("delay", [0, 1])
def test_livelock_aborts_simulation(delay: int) -> None:
    world = World()

    def again() -> None:
        world.after(delay, again)

    again()
    with pytest.raises(Livelock):
        world.run(SECOND)


@pytest.mark.release
def test_replay_command_prints_faults_trace_hash_and_verdict_and_writes_the_trace(
    capsys: pytest.CaptureFixture[str], tmp_path
) -> None:
    assert main(["replay", "31", "--fault-seconds", "6", "--out", str(tmp_path)]) == 0
    printed = capsys.readouterr().out
    assert "  rolling-restart  for " in printed
    assert printed.endswith("valid\n")
    assert (tmp_path / "trace.txt").stat().st_size > 10_000
    assert '"type": "operation"' in (tmp_path / "history.jsonl").read_text()


def test_operation_still_pending_at_the_end_of_a_run_is_recorded_as_unknown() -> None:
    from holdfast_jepsen.history import Operation

    history = History([Operation("a", "acquire", ("k",), "a", 0)])
    history.finish()
    assert history.operations[0].result == "unknown"
