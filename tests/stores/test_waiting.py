"""Tests of how a client's waiters poll a SQL or Redis store."""

from __future__ import annotations

import asyncio
import itertools

import pytest

from holdfast.stores import waiting
from holdfast.stores.base import StoreAcquireRequest, build_grant
from holdfast.stores.waiting import QueuedAcquireState, WaiterWakeups, wait_for_grant
from holdfast.testing.clock import VirtualClock, VirtualTime


class Waiters:
    """Waiters on a virtual clock that wait until `grant` is set. `polls` records the waiter, kind and time of each poll."""

    def __init__(self):
        self.time, self.wakes, self.polls, self.tasks = VirtualTime(), WaiterWakeups(), [], []
        self.is_pushed, self.hangs, self.before, self.on_enqueue = False, False, 0, lambda: None
        self.grant = None

    async def start(self, number, key=None):
        async def poll(kind):
            self.polls.append((number, kind, self.time.now()))
            if kind == "first":
                self.on_enqueue()
            elif self.hangs:
                await asyncio.Event().wait()
            return self.grant or QueuedAcquireState(number, 60_000, None, self.before)

        async def ready():
            return self.is_pushed

        wait = wait_for_grant(
            build_request(number, key),
            lambda first: poll("first" if first else "acquire"),
            self.wakes,
            ready,
            VirtualClock(self.time),
            lambda: 1,
            lambda _: poll("look"),
        )
        self.tasks.append(asyncio.create_task(wait))
        await self.pass_time(0)

    async def pass_time(self, seconds, steps=1):
        for _ in range(steps):
            self.time.move_to(self.time.now() + seconds / steps)
            for _ in range(10):
                await asyncio.sleep(0)

    def take_polls(self):
        taken, self.polls = [each[:2] for each in self.polls], []
        return taken


def build_request(number, key=None):
    return StoreAcquireRequest("session", number, (key or f"k{number}",), 60_000, -1, None, None)


@pytest.fixture
async def waiters():
    made = Waiters()
    yield made
    for each in made.tasks:
        each.cancel()
    await asyncio.wait(made.tasks)
    assert made.wakes.by_number == made.wakes.by_request == made.wakes.queued == {}


async def test_only_a_few_waiters_poll_at_a_time_but_a_notified_one_polls_at_once(waiters):
    waiters.hangs = True
    for number in range(20):
        await waiters.start(number)
    waiters.take_polls()
    await waiters.pass_time(1)
    assert len(waiters.take_polls()) == waiting.POLLS_AT_ONCE_MAX
    await waiters.start(20)
    waiters.wakes.wake(20)
    await waiters.pass_time(0)
    assert waiters.take_polls() == [(20, "first"), (20, "acquire")]


@pytest.mark.parametrize(
    ("meanwhile", "polls"),
    [
        (lambda wakes: wakes.wake(2), []),
        (lambda wakes: wakes.wake(1), [(1, "acquire")]),
        (lambda wakes: wakes.wake_all(), [(1, "look")]),
        (lambda wakes: list(map(wakes.wake, range(1, 1_000))), [(1, "look")]),
    ],
    ids=["another waiter's", "its own", "lost ones", "more than are remembered"],
)
@pytest.mark.parametrize("is_direct", [False, True])
async def test_new_waiter_polls_only_if_it_may_have_missed_its_notification(
    waiters, meanwhile, polls, is_direct
):
    waiters.is_pushed, waiters.before = True, 1
    waiters.on_enqueue = lambda: meanwhile(waiters.wakes)
    if is_direct:
        waiters.on_enqueue()
        waiters.wakes.note_queued(build_request(1), QueuedAcquireState(1, 60_000, None, 1), 0)
    await waiters.start(1)
    await waiters.pass_time(1)
    assert waiters.take_polls() == ([] if is_direct else [(1, "first")]) + polls


async def test_first_waiter_polls_fast_then_backs_off_and_starts_again_when_it_advances(waiters):
    await waiters.start(1)
    await waiters.pass_time(0.3, steps=600)
    gaps = [b[2] - a[2] for a, b in itertools.pairwise(waiters.polls)]
    assert gaps[0] < 0.003
    assert gaps[-1] == pytest.approx(waiting.POLL_HEAD_SECONDS_MAX, abs=0.001)
    waiters.before = 100
    await waiters.pass_time(2, steps=200)
    assert waiters.polls[-1][2] - waiters.polls[-2][2] == pytest.approx(0.5, abs=0.02)
    waiters.before, waiters.polls = 0, []
    await waiters.pass_time(0.52, steps=1_040)
    assert waiters.polls[1][2] - waiters.polls[0][2] < 0.003


async def test_waiter_in_a_long_moving_queue_polls_rarely_and_is_not_late_at_its_head(waiters):
    waiters.before = 80
    await waiters.start(1)
    while waiters.before:
        await waiters.pass_time(0.02, steps=10)
        waiters.before -= 1
    assert len(waiters.take_polls()) < 30
    await waiters.pass_time(0.02, steps=10)
    assert waiters.take_polls()


async def test_release_in_the_process_wakes_only_the_first_waiter_of_its_key(waiters):
    for number, key in ((3, "released"), (2, "released"), (1, "held")):
        await waiters.start(number, key)
    waiters.take_polls()
    await asyncio.to_thread(waiting.wake_polling_waiters, ["released", "unknown"])
    await waiters.pass_time(0)
    assert waiters.take_polls() == [(2, "acquire")]


async def test_waiter_polls_slowly_only_while_its_client_has_evidence_of_wakeups(waiters):
    numbers = itertools.count()

    async def polls_soon(*grants):
        for was_woken in grants:
            waiters.wakes.record.note_grant(was_woken=was_woken)
        number = next(numbers)
        await waiters.start(number)
        await waiters.pass_time(0.01)
        return (number, "look") in waiters.take_polls()

    assert await polls_soon(True, True, False, True, True)
    assert not await polls_soon(True)
    assert await polls_soon(False, *[True] * (waiting.WAKEUPS_AFTER_MISTAKE - 1))
    assert not await polls_soon(True)


@pytest.mark.parametrize("is_woken_again", [False, True])
async def test_only_the_wakeup_that_ends_a_wait_counts_towards_slower_polls(
    waiters, is_woken_again
):
    """A waiter for two keys is woken when the first is free. The wake-up for the second is lost."""
    for _ in range(waiting.WAKEUPS_BEFORE_TRUST):
        waiters.wakes.record.note_grant(was_woken=True)
    await waiters.start(1)
    waiters.wakes.wake(1)
    await waiters.pass_time(0)
    waiters.grant = build_grant(build_request(1), 1, 1_000, (None,), 0)
    if is_woken_again:
        waiters.wakes.wake(1)
    await waiters.pass_time(waiting.POLL_HEAD_SECONDS_MAX)
    assert waiters.tasks[0].result() == waiters.grant
    assert waiters.wakes.record.expects_wakeups == is_woken_again
