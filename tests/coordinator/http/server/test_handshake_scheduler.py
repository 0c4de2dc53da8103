"""Tests of the scheduler that spreads the steps of TLS handshakes over event loop iterations, on a virtual clock."""

from __future__ import annotations

import asyncio
import random
from functools import partial

import pytest

from holdfast_coordinator.http.server.handshake_scheduler import (
    SLICE_SECONDS_MAX,
    SLICE_SECONDS_MIN,
    STEP_SECONDS_MIN,
    HandshakeScheduler,
    Priority,
    Step,
)


class Scene:
    """A scheduler whose steps take virtual time, and are recorded by their numbers."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self.scheduler = HandshakeScheduler(lambda: self.seconds)
        self._ran: list[int] = []

    def create_step(self, number: int, seconds: float) -> Step:
        def step() -> None:
            self.seconds += seconds
            self._ran.append(number)

        return step

    async def run_iteration(self, other_work_seconds: float = 0.0) -> list[int]:
        """Let the loop do other work and then one slice, and return the numbers of the steps in that slice."""
        self.seconds += other_work_seconds
        await asyncio.sleep(0)
        ran, self._ran = self._ran, []
        return ran


@pytest.mark.parametrize(
    ("other_work_seconds", "step_seconds", "steps"),
    [(0.0, 0.003, 1), (0.0, 0.0, 4), (0.01, 0.003, 4), (0.032, 0.003, 11), (5.0, 0.003, 14)],
)
async def test_slice_is_as_long_as_the_other_work_within_its_bounds(
    other_work_seconds: float, step_seconds: float, steps: int
) -> None:
    scene = Scene()
    for number in range(100):
        scene.scheduler.add(scene.create_step(number, step_seconds), Priority.NEW)
    assert len(await scene.run_iteration(other_work_seconds)) == steps


@pytest.mark.parametrize("seed", range(10))
async def test_random_steps_run_once_in_order_and_every_slice_is_bounded_and_used(
    seed: int,
) -> None:
    chance, scene = random.Random(seed), Scene()  # noqa: S311
    costs = [chance.choice((0.0, 0.0003, 0.003, 0.05)) for _ in range(60)]
    steps = [scene.create_step(number, cost) for number, cost in enumerate(costs)]
    waiting: dict[int, Priority] = {}
    for _ in range(200):
        for number in chance.sample(range(len(steps)), chance.randrange(12)):
            priority = chance.choice([*Priority, None])
            if waiting.get(number) is not priority:
                waiting.pop(number, None)
            if priority is None:
                scene.scheduler.discard(steps[number])
            else:
                scene.scheduler.add(steps[number], priority)
                waiting[number] = priority
        other_work = chance.choice((0.0, 0.001, 0.02, 1.0))
        ran = await scene.run_iteration(other_work)

        assert ran == sorted(waiting, key=lambda number: waiting[number].value)[: len(ran)]
        for number in ran:
            del waiting[number]
        assert len(scene.scheduler) == len(waiting)
        budget = min(max(other_work, SLICE_SECONDS_MIN), SLICE_SECONDS_MAX)
        charged = [max(costs[number], STEP_SECONDS_MIN) for number in ran]
        assert sum(charged[:-1]) < budget + 1e-9
        assert not waiting or sum(charged) > budget - 1e-9


async def test_step_that_raises_is_reported_and_does_not_stop_the_others() -> None:
    scene = Scene()
    reported: list[object] = []
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(lambda _, context: reported.append(type(context["exception"])))
    scene.scheduler.add(partial(divmod, 1, 0), Priority.NEW)  # type: ignore[arg-type]
    scene.scheduler.add(scene.create_step(1, 0.0), Priority.NEW)
    assert [*await scene.run_iteration(), *await scene.run_iteration()] == [1]
    assert reported == [ZeroDivisionError]
