"""Runs a program of `stale_programs.py`, and compares the client and the store with the model after each step."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from kit.waiting import WITHIN_SECONDS

from .actors import DIRECT, TASK_CARRIERS
from .properties import Property, Violation
from .stale_model import StaleModel, Worker
from .stale_programs import Acquire, Act, Action, KeyObject, Lose, Loss

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from .actors import Call, Route
    from .stage import Stage
    from .stale_programs import StaleProgram, Step

KEY: Final = "x"


class StaleRun:
    def __init__(self, stage: Stage, program: StaleProgram) -> None:
        self._stage = stage
        self._program = program
        self._model = StaleModel(program.host, stage.reached)
        self._constant_key = stage.build_key(KEY)

    def play(self) -> None:
        for step in self._program.steps:
            self._play_step(step)
        while workers := self._model.list_candidates(Action.RELEASE):
            self._release(workers[0])

    def _play_step(self, step: Step) -> None:
        model = self._model
        match step:
            case Acquire(style):
                worker = Worker(f"w{len(model.workers) + 1}", style, self._stage.build_key(KEY))
                model.workers.append(worker)
                self._acquire(worker)
            case Lose():
                self._lose(step)
            case Act(action, position):
                if workers := model.list_candidates(action):
                    self._act(action, workers[position % len(workers)])

    def _act(self, action: Action, worker: Worker) -> None:
        match action:
            case Action.ASK:
                self._ask(worker)
            case Action.RELEASE:
                self._release(worker)
            case Action.RELEASE_AGAIN:
                self._call_release(worker, None)
                self._check_store(must_be_free=False)
            case Action.RETRY:
                self._acquire(worker)
            case Action.END:
                self._stage.note_step(f"{worker.name} ends")
                self._stage.cast.end(worker.name)
                self._model.end(worker)

    def _choose_key(self, worker: Worker) -> str:
        match worker.style.key_object:
            case KeyObject.CONSTANT:
                return self._constant_key
            case KeyObject.OWN:
                return worker.key
        return self._stage.build_key(KEY)

    def _run(
        self, worker: Worker, route: Route, text: str, body: Callable[[Call], Awaitable[Any]]
    ) -> Any:
        self._stage.note_step(f"{worker.name}: {route.describe(text)}")
        return self._stage.cast.start_through(worker.name, route, body).result(WITHIN_SECONDS)

    def _acquire(self, worker: Worker) -> None:
        client, key, model = self._stage.client, self._choose_key(worker), self._model

        async def acquire(call: Call) -> tuple[bool, Any]:
            is_granted = await call(client.acquire_lock, key)
            return is_granted, client.grant_of(key) if is_granted else None

        text = f"acquire_lock({worker.style.key_object.value})"
        is_granted, grant = self._run(worker, worker.style.acquire, text, acquire)
        self._stage.note_result(str(is_granted))
        if is_granted and (grant is None or {grant.token} != self._stage.read_tokens(KEY)):
            raise Violation(Property.OWN_FENCE, f"right after the acquire, grant_of gives {grant}")
        if not is_granted and model.live is None and not model.has_unnoticed_loss:
            raise Violation(Property.FREED, f"{worker.name} is refused a free key")
        if is_granted and model.live is not None:
            self._check_release_of_live_lock()
        model.acquire(worker, grant)

    def _lose(self, step: Lose) -> None:
        stage, grant = self._stage, self._model.live
        if grant is None:
            return
        if step.loss is Loss.EXPIRED and stage.store.expire(grant):
            stage.note_step(Loss.EXPIRED.value)
        else:
            stage.note_step(Loss.FORCED.value)
            stage.observer.force_release(stage.build_key(KEY), reason="a test", operator="a test")
        self._model.lose()
        if step.is_noticed and stage.store.let_client_renew():
            stage.note_result("the client notices")
            assert grant.remaining() == 0
            self._model.notice_losses()

    def _ask(self, worker: Worker) -> None:
        client, key, route = self._stage.client, self._choose_key(worker), worker.style.ask
        if route.carrier in TASK_CARRIERS and not route.is_wrapped:
            route = DIRECT  # `grant_of` returns nothing that could be awaited
        text = f"grant_of({worker.style.key_object.value})"
        grant = self._run(worker, route, text, lambda call: call(client.grant_of, key))
        self._stage.note_result("None" if grant is None else "a grant")
        model = self._model
        is_stale = model.live is not None and not model.has_live_lock(worker)
        self._stage.reached["a stale worker asks beside a live lock"] += is_stale
        if grant is not None and grant.token not in [each.token for each in worker.grants]:
            raise Violation(Property.OWN_FENCE, f"{worker.name} has got another worker's grant")
        if model.must_get_grant(worker, route) and grant is not model.live:
            raise Violation(Property.NOT_REFUSED, f"{worker.name} has not got its own grant")

    def _release(self, worker: Worker) -> None:
        grant = worker.grants[-1]
        must_be_free = self._model.release(worker)
        self._call_release(worker, grant if worker.style.releases_by_grant else None)
        self._check_store(must_be_free=must_be_free)

    def _call_release(self, worker: Worker, grant: Any) -> None:
        client, style = self._stage.client, worker.style
        handle = self._choose_key(worker) if grant is None else grant
        text = f"release_lock({style.key_object.value if grant is None else 'grant'})"
        self._run(worker, style.release, text, lambda call: call(client.release_lock, handle))

    def _check_store(self, *, must_be_free: bool) -> None:
        stage = self._stage
        if must_be_free and not stage.store.comes_true(lambda: not stage.read_tokens(KEY)):
            raise Violation(Property.FREED, "the key is still held")
        if self._model.live is not None and not stage.read_tokens(KEY):
            stage.note_result("the key is free")
            self._check_release_of_live_lock()

    def _check_release_of_live_lock(self) -> None:
        if not self._model.is_live_released:
            raise Violation(Property.PROTECTED, "the live lock has ended before its own release")
        self._model.forget_live_lock()
