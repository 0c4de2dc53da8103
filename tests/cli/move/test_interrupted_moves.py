"""Tests that at most one store grants, wherever a move is killed or frozen and whatever an operator does meanwhile."""

from __future__ import annotations

import contextlib
import itertools
import threading
import uuid

import pytest

import holdfast
from cli.move.moved_work import KINDS, check_arrival, fill, grants
from holdfast.cli.move import procedure
from holdfast.cli.move.moving_store import MovingStore
from holdfast.cli.move.stages import MoveRefused
from holdfast.cli.records.record_transfer import RequestPool

pytestmark = pytest.mark.slow

OPTIONS = procedure.MoveOptions("olga", wait_seconds=0)
CHANGES = ("change_move", "import_records", "start_verification")


class Killed(Exception):
    pass


class WatchedClient:
    """A client that calls `hook` before and after each request that changes the store."""

    def __init__(self, client, hook):
        self._client, self._hook = client, hook

    def __getattr__(self, name):
        method = getattr(self._client, name)

        def change(*arguments, **options):
            self._hook()
            response = method(*arguments, **options)
            self._hook()
            return response

        return change if name in CHANGES else method


class World:
    """Two stores in memory, of which the first has records."""

    def __init__(self, stack):
        self._stack = stack
        self.addresses = [f"memory://{uuid.uuid4().hex}" for _ in range(2)]
        self.old, self.new = (stack.enter_context(holdfast.connect_sync(a)) for a in self.addresses)
        self.shop, self.fence = fill(self.old, KINDS)
        self.old.start_verification("lost/", reason="r", operator="o")

    def open(self, number, hook=lambda: None):
        client = WatchedClient(holdfast.connect_sync(self.addresses[number]), hook)
        pool = self._stack.enter_context(RequestPool(client, 1))
        return MovingStore(self.addresses[number], pool, is_cluster=False)

    def move(self, hook=lambda: None):
        return procedure.move(self.open(0, hook), self.open(1, hook), OPTIONS)

    def check_finished(self):
        assert (grants(self.old), grants(self.new)) == (False, True)
        assert [each.prefix for each in self.new.verification_periods() if each.refuses] == [
            "lost/"
        ]
        check_arrival(self.old, self.new, self.shop, self.fence)


def interrupt_everywhere(interruption):
    """Yield a new world for each point of a move, after `interruption(world)` has happened at that point."""
    for point in itertools.count():
        with contextlib.ExitStack() as stack:
            world, steps, has_happened = World(stack), itertools.count(), threading.Event()

            def hook(world=world, steps=steps, point=point, has_happened=has_happened):
                if next(steps) == point:
                    has_happened.set()
                    interruption(world)

            with contextlib.suppress(Killed, MoveRefused, holdfast.Refused):
                world.move(hook)
            if not has_happened.is_set():
                assert point > 20
                return
            yield world


def kill(world):
    raise Killed


def test_move_that_is_killed_at_any_point_resumes_and_never_has_two_granting_stores():
    for world in interrupt_everywhere(kill):
        has_begun = world.new.read_move() is not None
        assert not (has_begun and grants(world.old) and grants(world.new))
        world.move()
        world.check_finished()
        assert world.move() is None


def test_frozen_command_cannot_undo_the_work_that_follows_a_second_command():
    def finish_and_reopen_a_key(world):
        world.move()
        token = world.new.read_lock("mails/paid").closed.token
        assert world.new.resolve("mails/paid", token=token, reason="r", operator="o")

    for world in interrupt_everywhere(finish_and_reopen_a_key):
        assert (grants(world.old), grants(world.new)) == (False, True)
        assert world.new.read_lock("mails/paid").closed is None


def test_unseal_at_any_point_either_stops_the_move_or_is_refused():
    outcomes = []

    def unseal(world):
        try:
            was_sealed = procedure.call_off(world.open(0), "olga") is not None
        except MoveRefused:
            was_sealed = False
        outcomes.append(was_sealed)

    for world in interrupt_everywhere(unseal):
        if outcomes[-1]:
            assert (grants(world.old), grants(world.new)) == (True, False)
        else:
            world.check_finished()
    assert set(outcomes) == {True, False}


def test_move_that_was_called_off_begins_again_only_if_the_target_has_received_nothing():
    stages = set()
    for world in interrupt_everywhere(kill):
        state = world.old.read_move()
        if state is None or state.stage == "left":
            continue
        procedure.call_off(world.open(0), "olga")
        stages.add(stage := world.new.read_move().stage)
        if stage == "reserved":
            world.move()
            world.check_finished()
            continue
        with pytest.raises(MoveRefused, match="new, empty store"):
            world.move()
        with pytest.raises(MoveRefused, match="unverified copy"):
            procedure.call_off(world.open(1), "olga")
        assert (grants(world.old), grants(world.new)) == (True, False)
    assert stages == {"reserved", "receiving"}


def test_target_whose_copy_differs_is_never_opened():
    with contextlib.ExitStack() as stack:
        world = World(stack)
        other = holdfast.PortableRecord("mails/paid", result='"other"', retain_ms=10**6)

        def plant_other_result():
            state = world.new.read_move()
            if state is not None and state.stage == "receiving":
                world.new.import_records([other], floor=0, operator="o", move=state.id)

        with pytest.raises(MoveRefused, match="differ at 1 key, such as 'mails/paid'"):
            world.move(plant_other_result)
        assert (grants(world.old), grants(world.new)) == (False, False)


def test_worker_that_comes_just_before_the_reservation_stops_the_move():
    with contextlib.ExitStack() as stack:
        world = World(stack)

        def work_on_the_target():
            if world.new.read_move() is None:
                with world.new.lock("early") as grant:
                    grant.complete("done", retain=3600)

        with pytest.raises(MoveRefused, match="already has records"):
            world.move(work_on_the_target)
        assert grants(world.old)
