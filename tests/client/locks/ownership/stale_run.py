"""Runs a program of `stale_programs.py`, and compares the client and the store with the model after each step.

A step is followed until the waiter has returned, or waits at the store or in the client, so no outcome depends on timing.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

import holdfast
from holdfast.locks.grant import hold_of
from holdfast.locks.sessions.claims import claim_of
from kit.waiting import WITHIN_SECONDS, block_until

from .actors import DIRECT, TASK_CARRIERS, Host, call_directly
from .callers import Callers
from .properties import Property, Violation
from .stage import WAIT_SECONDS
from .stale_model import StaleModel, Use, Worker
from .stale_programs import PERMITS, Acquire, Act, Action, Kind, Lose, Loss, Style, Visit

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from concurrent.futures import Future

    from holdfast.locks.sessions.claims import Claim

    from .actors import Call, Route
    from .stage import Stage
    from .stale_programs import StaleProgram, Step

SPARE: Final = "spare"
"""An actor that is no worker."""
OPTIONS: Final[dict[Kind, dict[str, Any]]] = {
    Kind.EXCLUSIVE: {},
    Kind.REENTRANT: {"reentrant": True},
    Kind.READER: {"mode": "shared"},
    Kind.SEMAPHORE: {"mode": "shared", "limit": PERMITS},
}


class StaleRun:
    def __init__(self, stage: Stage, program: StaleProgram) -> None:
        self._stage = stage
        self._program = program
        self._kind = kind = program.kind
        self._model = StaleModel(kind, stage.reached)
        self._callers = Callers()
        self._claims: dict[Use, Claim] = {}
        """The client's record of each use. It shows what no call does: who waits for it, and which lost use has ended."""
        self._waiters_result: Future[Any] | None = None
        self._has_surplus_grant = False
        if kind is not Kind.KEY:
            self._lock = stage.client.lock(self._build_keys(program.keys), **OPTIONS[kind])

    def play(self) -> None:
        self._stage.note_step(f"{self._kind.value}, on {', '.join(self._program.keys)}")
        if self._program.host is not Host.TASKS:
            self._stage.cast.add_thread(SPARE)
        for step in self._program.steps:
            self._play_step(step)
        self._release_all()
        # Nothing is left in the client's way either.
        last = self._add_worker(Style(self._program.keys, self._program.keys))
        self._acquire(last)
        self._release(last)
        assert not self._model.uses

    def _release_all(self) -> None:
        """Make the releases that the workers owe. A new worker makes those of ended workers, and any that were ignored."""
        model = self._model
        while model.uses:
            workers = model.list_candidates(Action.RELEASE)
            keys = model.uses[0].keys
            self._release(workers[0] if workers else self._add_worker(Style(keys, keys)))
        assert model.waiter is None

    def _play_step(self, step: Step) -> None:
        match step:
            case Acquire(style, waits) if waits and self._model.waiter is None:
                self._acquire(self._add_waiting_worker(style), WAIT_SECONDS)
            case Acquire(style):
                self._acquire(self._add_worker(style))
            case Lose():
                self._lose(step)
            case Visit():
                self._visit(step)
            case Act(action, position):
                if workers := self._model.list_candidates(action):
                    self._act(action, workers[position % len(workers)])

    def _act(self, action: Action, worker: Worker) -> None:
        match action:
            case Action.ASK:
                self._ask(worker)
            case Action.RELEASE | Action.RELEASE_AGAIN:
                self._release(worker)
            case Action.RETRY:
                self._acquire(worker)
            case Action.END:
                self._stage.note_step(f"{worker.name} ends")
                self._stage.cast.end(worker.name)
                worker.has_ended = True

    # -- workers

    def _add_worker(self, style: Style) -> Worker:
        worker = Worker(f"w{len(self._model.workers) + 1}", style)
        self._model.workers.append(worker)
        return worker

    def _add_waiting_worker(self, style: Style) -> Worker:
        """Add a worker whose wait blocks neither the event loop nor a pool."""
        if self._program.host is Host.TASKS:
            return self._add_worker(style)
        if self._program.host is Host.BLOCKING_TASKS:
            style = replace(style, ask=DIRECT, release=DIRECT)
        worker = self._add_worker(replace(style, acquire=DIRECT))
        self._stage.cast.add_thread(worker.name)
        return worker

    def _build_keys(self, names: tuple[str, ...]) -> str | list[str]:
        keys = [self._stage.build_key(name) for name in names]
        return keys[0] if len(keys) == 1 else keys

    def _start(
        self, worker: Worker, route: Route, text: str, body: Callable[[Call], Awaitable[Any]]
    ) -> Future[Any]:
        self._stage.note_step(f"{worker.name}: {route.describe(text)}")
        return self._stage.cast.start_through(worker.name, route, body)

    def _run_on_spare(self, function: Callable[..., Any], *arguments: object) -> Any:
        started = self._stage.cast.start(SPARE, lambda: call_directly(function, *arguments))
        return started.result(WITHIN_SECONDS)

    # -- acquires

    async def _call_acquire(self, worker: Worker, wait: int, call: Call) -> Any:
        """Return the grant, or None after a refusal."""
        client, keys = self._stage.client, self._build_keys(worker.style.keys)
        if self._kind is not Kind.KEY:
            with contextlib.suppress(holdfast.NotAcquired):
                return await call(self._lock.acquire, wait)
        elif await call(client.acquire_lock, keys, wait):
            if (grant := client.grant_of(keys)) is None:
                raise Violation(Property.NOT_REFUSED, f"{worker.name} does not get its grant")
            return grant
        return None

    def _acquire(self, worker: Worker, wait: int = 0) -> None:
        model, route = self._model, worker.style.acquire
        use = Use(worker, self._callers.begin_call(worker.name, route))
        entered, obstacles = model.find_use_to_enter(use), model.list_obstacles(use)
        if not obstacles and model.shares_key_with_waiter(use.keys):
            return  # the outcome depends on where the waiter is
        model.refuse(use)
        text = f"acquire({', '.join(use.keys)}, wait={wait})"
        result = self._start(worker, route, text, lambda c: self._call_acquire(worker, wait, c))
        self._has_surplus_grant |= bool(obstacles) and all(
            each.is_lost and not each.grant.is_lost for each in obstacles
        )
        if wait and obstacles:
            model.waiter, self._waiters_result = use, result
        elif (grant := result.result(WITHIN_SECONDS)) is not None:
            self._begin(use, grant, entered)
        elif entered is not None or not obstacles:
            raise Violation(Property.NOT_REFUSED, f"{worker.name} is refused")
        else:
            self._stage.note_result("refused")
            self._count("a lost lock refuses a call", all(each.is_lost for each in obstacles))
        self._check_store()

    def _begin(self, use: Use, grant: Any, entered: Use | None = None) -> None:
        model, name = self._model, use.worker.name
        self._stage.note_result(f"{name} is granted")
        if entered is None and (obstacles := model.list_obstacles(use)):
            seen = f"{name} is granted before the release of {obstacles[0].worker.name}"
            raise Violation(Property.ONE_SUBJECT, seen)
        for other in model.uses:
            is_foreign = other.grant.token == grant.token and other.worker is not use.worker
            if is_foreign or other.grant is grant:
                raise Violation(Property.OWN_FENCE, f"{name} has the grant of {other.worker.name}")
        model.begin(use, grant)
        self._claims[use] = claim_of(hold_of(grant).find_user(grant))
        if entered is not None:
            self._stage.reached["a re-entry"] += 1
        elif self._kind.is_exclusive:
            self._check_history(grant, use.keys)
            with contextlib.suppress(holdfast.Unsuitable):  # not every store keeps checkpoints
                self._run_on_spare(grant.checkpoint, name)
                model.checkpoints |= dict.fromkeys(use.keys, name)

    def _check_history(self, grant: Any, names: tuple[str, ...]) -> None:
        model = self._model
        for name in names:
            key = self._stage.build_key(name)
            checkpoint, previous = grant.checkpoint_of(key), grant.previous_by_key[key]
            is_unclean = previous is not None and previous.ended in ("forced", "expired")
            found = (checkpoint and checkpoint.value, previous.token if is_unclean else None)
            expected = (model.checkpoints.get(name), model.unclean_ends.get(name))
            if found != expected:
                seen = f"{name} has the checkpoint and unclean end {found}, not {expected}"
                raise Violation(Property.HISTORY, seen)
            outlasts = self._has_surplus_grant and checkpoint is not None
            self._stage.reached["a checkpoint outlasts a surplus grant"] += outlasts
        self._has_surplus_grant = False

    def _visit(self, step: Visit) -> None:
        model, stage, names = self._model, self._stage, (step.key,)
        if model.list_live_tokens(step.key) or model.shares_key_with_waiter(names):
            return
        stage.note_step(
            f"{'this' if step.is_of_same_client else 'another'} client takes {step.key}"
        )
        client = stage.client if step.is_of_same_client else stage.observer
        lock = client.lock(stage.build_key(step.key))
        run = self._run_on_spare if step.is_of_same_client else lambda function: function()
        grant = run(lock.acquire)
        if self._kind.is_exclusive:
            self._check_history(grant, names)
        run(lock.release)
        model.end_cleanly(step.key)
        is_lost = any(step.key in use.keys for use in model.uses)
        stage.reached["a lost key is taken outside the rule"] += is_lost
        self._check_store()

    # -- losses

    def _lose(self, step: Lose) -> None:
        stage, live = self._stage, self._model.list_live_uses()
        if not live:
            return
        chosen, loss = live[step.position], step.loss
        was_at_store = self._is_waiter_at_store()
        if loss is Loss.FORCED or not stage.store.expire(chosen.grant):
            loss, key = Loss.FORCED, stage.build_key(chosen.keys[0])
            stage.observer.force_release(key, reason="a test", operator="a test")
        stage.note_step(f"{chosen.worker.name} loses its lock: {loss.value}")
        for use in live:
            # All locks of the client are in one session, and force ends all holds of its key.
            if loss is Loss.EXPIRED or chosen.keys[0] in use.keys:
                self._model.lose(use)
        self._check_store()
        if was_at_store and self._is_waiter_in_client():
            stage.reached["a waiter moves from the store to the client"] += 1
            self._has_surplus_grant = True
        is_noticed = step.is_noticed and stage.store.let_client_renew()
        stage.reached[f"{loss.name}, {'noticed' if is_noticed else 'unnoticed'}"] += 1
        if is_noticed:
            stage.note_result("the client notices")
            assert chosen.grant.remaining() == 0
            self._check_store()

    # -- calls without a grant, and releases

    def _ask(self, worker: Worker) -> None:
        client, names, route = self._stage.client, worker.style.names, worker.style.ask
        if route.carrier in TASK_CARRIERS and not route.is_wrapped:
            route = DIRECT  # `grant_of` returns nothing that could be awaited
        subjects = self._model.list_subjects(self._callers.begin_call(worker.name, route), names)
        keys, text = self._build_keys(names), f"grant_of({', '.join(names)})"
        known = [use.grant for use in subjects if not use.grant.is_lost]
        asked = self._start(worker, route, text, lambda call: call(client.grant_of, keys))
        grant = asked.result(WITHIN_SECONDS)
        if grant is not None and not any(grant is each for each in known):
            raise Violation(Property.OWN_FENCE, f"{worker.name} gets {grant}")
        if grant is None and any(not use.is_lost for use in subjects):
            raise Violation(Property.NOT_REFUSED, f"{worker.name} gets no grant")

    async def _call_release(self, worker: Worker, grant: Any, call: Call) -> object:
        """Return the result of the release, or the class of its error."""
        if grant is not None or self._kind is Kind.KEY:
            handle = self._build_keys(worker.style.names) if grant is None else grant
            return await call(self._stage.client.release_lock, handle)
        try:
            await call(self._lock.release)
        except (holdfast.LockLost, RuntimeError) as error:
            return type(error)
        return True

    def _release(self, worker: Worker) -> None:
        model, style = self._model, worker.style
        origin = self._callers.begin_call(worker.name, style.release)
        owed = worker.grants.pop() if worker.grants else None
        grant = owed if style.releases_by_grant else None
        granted = [use for use in model.uses if use.grant is grant]
        subjects = model.list_subjects(origin, style.names) if grant is None else granted
        is_for_acquirer = grant is not None and grant.is_lost
        was_in_client = self._is_waiter_in_client()
        text = f"release({', '.join(style.names) if grant is None else 'grant'})"
        result = self._start(
            worker, style.release, text, lambda call: self._call_release(worker, grant, call)
        ).result(WITHIN_SECONDS)
        self._stage.note_result(str(result))
        use = self._find_ended_use(subjects)
        is_false_success = use is None and result is True and self._kind is Kind.KEY
        if is_false_success or (use and not use.is_lost and result is not True):
            raise Violation(Property.FREED, f"the release reports {result}")
        if use is not None:
            model.end(use, origin, is_for_acquirer=is_for_acquirer)
            self._count_release(use, worker, by_grant=grant is not None)
        self._check_store()
        self._count("a stale worker's release wakes a waiter", was_in_client and not model.waiter)

    def _find_ended_use(self, subjects: list[Use]) -> Use | None:
        """Return the one of `subjects` that a release has ended. Raise if it has ended another use, or none of them."""
        claims = self._claims
        ended = [use for use in self._model.uses if not claims[use].table.has(claims[use])]
        if len(ended) > 1 or (ended and ended[0] not in subjects):
            names = ", ".join(use.worker.name for use in ended)
            raise Violation(Property.PROTECTED, f"the release has ended the use of {names}")
        if subjects and not ended:
            raise Violation(Property.FREED, f"the use of {subjects[0].worker.name} is still open")
        return ended[0] if ended else None

    def _count_release(self, use: Use, worker: Worker, *, by_grant: bool) -> None:
        reached = self._stage.reached
        self._count("a lost lock is released", use.is_lost)
        reached["a release ends another caller's use"] += use.worker is not worker
        is_by_part = not by_grant and len(worker.style.names) < len(use.keys)
        reached["one key names a lock of several"] += is_by_part

    def _count(self, state: str, times: int) -> None:
        self._stage.reached[f"{self._kind.name}: {state}"] += times

    # -- the store

    def _is_waiter_in_client(self) -> bool:
        return any(self._claims[use].waiters for use in self._model.uses)

    def _is_waiter_at_store(self) -> bool:
        waiter = self._model.waiter
        if waiter is None or all(use.is_lost for use in self._model.list_obstacles(waiter)):
            return False
        return self._stage.read_lock(waiter.keys[0]).queue_length > 0

    def _follow_waiter(self) -> None:
        """Wait until the waiter is granted, or waits for a use that is still in its way."""
        waiter, result = self._model.waiter, self._waiters_result
        if waiter is None or result is None:
            return
        if self._model.list_obstacles(waiter):
            block_until(
                lambda: result.done() or self._is_waiter_in_client() or self._is_waiter_at_store()
            )
            if not result.done():
                return
        if (grant := result.result(WITHIN_SECONDS)) is None:
            raise Violation(Property.NOT_REFUSED, f"the waiting {waiter.worker.name} is refused")
        self._model.waiter = None
        self._begin(waiter, grant)

    def _check_store(self) -> None:
        """Check that the store has exactly the holds of the live uses."""
        self._follow_waiter()
        if not self._stage.store.comes_true(self._compare_holds):
            raise Violation(Property.FREED, "the store keeps a hold that no use has")

    def _compare_holds(self) -> bool:
        """Raise if a live use lacks a key. Return whether the store has no further holds."""
        for key in self._program.keys:
            live, held = self._model.list_live_tokens(key), self._stage.read_tokens(key)
            if not live <= held:
                raise Violation(Property.PROTECTED, f"a lock on {key} has ended before its release")
            if live != held:
                return False
        return True
