"""Tests of `RevivalSearch` against a model of a store that goes back, and that answers only what a look asks for."""

from __future__ import annotations

import asyncio
import copy
import random
from dataclasses import dataclass, field
from types import SimpleNamespace

import msgspec
import pytest

from holdfast.locks.sessions import revivals
from holdfast.locks.sessions.request_ids import RequestIdAllocator
from holdfast.protocol.claims import Claims, DropWaitBody, HoldClaim, WaitClaim
from holdfast.runtime.background import BackgroundTasks
from holdfast.stores.connection.admission import Admission
from holdfast.stores.connection.transport import NoResponse, Response

TICKS_PER_LEASE = 12
TICKS_PER_RENEWAL = 4


@dataclass(eq=False)
class Request:
    request_id: int = 0
    token: int = 0


@dataclass
class State:
    """The request id of each hold by its token, and of each waiter by its number."""

    holds: dict[int, int] = field(default_factory=dict)
    waits: dict[int, int] = field(default_factory=dict)


class World:
    """A session's callers, its store, and the search that compares them. One tick is one second."""

    def __init__(self):
        self.now = self.drawn = 0
        self.state, self.tracked, self.ids = State(), {}, RequestIdAllocator()
        self.asked, self.ended, self.wrongly_ended = [], [], []
        self.before_answer = lambda: None
        self.background = BackgroundTasks()
        requester = SimpleNamespace(
            clock=SimpleNamespace(
                now=lambda: self.now, sleep_until=lambda _: asyncio.Event().wait()
            ),
            admission=Admission(),
            endpoints=SimpleNamespace(current=""),
            transport=self,
            send_with_place=self.end_claim,
        )
        self.search = revivals.RevivalSearch(
            requester, "s", TICKS_PER_LEASE, self.tracked, self.ids
        )

    def begin(self):
        request = Request()
        self.tracked[request] = None
        self.ids.allocate_for(request)
        self.state.waits[request.request_id] = request.request_id
        return request

    def advance(self, request):
        """Grant a waiting request, deliver a grant, or release a hold."""
        granted = {each: token for token, each in self.state.holds.items()}
        if request.token:
            self.finish(request)
        elif request.request_id in granted:
            request.token = granted[request.request_id]
            self.ids.mark_finished(request.request_id)
        else:
            self.drawn += 1
            self.state.waits.pop(request.request_id, None)
            self.state.holds[self.drawn] = request.request_id
        return request

    def hold(self):
        return self.advance(self.advance(self.begin()))

    def finish(self, request):
        """Release or cancel a request."""
        self.state.waits.pop(request.request_id, None)
        holds = self.state.holds
        self.state.holds = {
            token: each for token, each in holds.items() if each != request.request_id
        }
        self.ids.mark_finished(request.request_id)
        del self.tracked[request]

    def list_leftovers(self):
        claimed = {*self.state.holds.values(), *self.state.waits.values()}
        return claimed - {each.request_id for each in self.tracked}

    async def tick(self, count=1):
        for _ in range(count):
            self.now += 1
            if self.now % TICKS_PER_RENEWAL == 0:
                self.search.look_if_needed(self.background)
                await self.background.wait_for_all()

    async def send_once(self, endpoint, request, *, seconds):
        self.asked.append(request)
        stored = self.ids.unfinished
        claims = Claims(
            [
                HoldClaim("k", stored.get(each), token)
                for token, each in self.state.holds.items()
                if token > request.after or token in request.tokens
            ],
            [WaitClaim("k", stored.get(each), number) for number, each in self.state.waits.items()],
            self.drawn,
        )
        self.before_answer()
        return Response(msgspec.to_builtins(claims), self.now, endpoint)

    async def end_claim(self, request, rank):
        if isinstance(request, DropWaitBody):
            is_in_use = self.state.waits.pop(request.number, None) in self.ids.unfinished
        else:
            request_id = self.state.holds.pop(request.token, None)
            is_in_use = request_id in {each.request_id for each in self.tracked}
        (self.wrongly_ended if is_in_use else self.ended).append(request)
        return SimpleNamespace(response=Response({}, self.now, ""))


async def play(seed):
    """Let callers work, also while a look is on its way, and then take the store back by up to a lease."""
    dice, world, history = random.Random(seed), World(), []  # noqa: S311 - a seeded run
    pace = dice.choice([0.05, 0.3, 0.8])

    def act():
        while dice.random() < pace:
            step = dice.choice(["begin", "advance", "advance", "advance", "finish"])
            if step == "begin" or not world.tracked:
                world.begin()
            else:
                getattr(world, step)(dice.choice(list(world.tracked)))

    def act_and_fail_sometimes():
        act()
        if dice.random() < 0.2:
            raise NoResponse

    world.before_answer = act_and_fail_sometimes
    for _ in range(dice.randrange(1, 8 * TICKS_PER_LEASE)):
        act()
        history.append(copy.deepcopy(world.state))
        await world.tick()
    assert not world.ended, "nothing may be ended before the store has gone back"
    world.state = dice.choice(history[-(TICKS_PER_LEASE - 1) :])
    revived = world.list_leftovers()
    world.before_answer = act
    await world.tick(2 * TICKS_PER_LEASE)
    return world, revived


async def test_every_revived_claim_ends_within_two_leases_and_no_claim_of_a_caller_does():
    revived_count = 0
    for seed in range(300):
        world, revived = await play(seed)
        assert not world.list_leftovers(), seed
        assert not world.wrongly_ended, seed
        revived_count += len(revived)
    assert revived_count > 100


async def test_session_in_which_no_request_has_ended_never_looks():
    world = World()
    world.hold(), world.begin()
    await world.tick(10 * TICKS_PER_LEASE)
    assert not world.asked


async def test_looks_stop_soon_after_the_last_end_and_resume_with_the_next():
    world = World()
    kept = world.hold()
    world.finish(world.hold())
    await world.tick(2 * TICKS_PER_LEASE)
    assert world.asked
    world.asked.clear()
    await world.tick(10 * TICKS_PER_LEASE)
    assert not world.asked
    earlier = copy.deepcopy(world.state)
    world.finish(kept)
    world.state = earlier
    await world.tick(TICKS_PER_LEASE)
    assert not world.state.holds


async def test_look_of_a_busy_session_asks_only_about_recent_holds_despite_an_old_one():
    world = World()
    world.hold()
    for _ in range(20 * TICKS_PER_LEASE):
        world.finish(world.hold())
        await world.tick()
    assert world.asked[-1].after >= world.drawn - 2 * TICKS_PER_LEASE
    assert not world.asked[-1].tokens


async def test_frequent_renewals_do_not_cause_frequent_looks():
    world = World()
    for _ in range(10):
        world.finish(world.hold())
        world.search.look_if_needed(world.background)
        await world.background.wait_for_all()
    assert len(world.asked) == 1


@pytest.mark.parametrize("is_during_look", [False, True])
async def test_forked_child_ends_nothing_of_its_parent(monkeypatch, is_during_look):
    world = World()
    world.finish(world.hold())
    world.state.holds[99] = 99  # which the parent has taken after the fork
    forks = revivals.count_forks()

    def fork():
        monkeypatch.setattr(revivals, "count_forks", lambda: forks + 1)

    await world.tick(TICKS_PER_RENEWAL)
    if is_during_look:
        world.before_answer = fork
    else:
        fork()
    await world.tick(3 * TICKS_PER_LEASE)
    assert world.state.holds == {99: 99}
    assert len(world.asked) == 1 + is_during_look


async def test_looks_that_are_cancelled_with_each_event_loop_still_end_a_revived_hold():
    world = World()
    world.finish(world.hold())
    world.state.holds[1] = 1
    for _ in range(2):
        world.now += TICKS_PER_RENEWAL
        world.background = BackgroundTasks()
        world.search.look_if_needed(world.background)
        world.background.cancel_all()
        await world.background.wait_for_all()
        await world.search.finish_look(world.background)
    assert not world.state.holds
    await world.search.finish_look(world.background)
    assert len(world.asked) == 2
