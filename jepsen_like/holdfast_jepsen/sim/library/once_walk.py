"""Random walks through the life of one key, in which a real `once` handler must do exactly what `model.once` predicts.

Records expire and are lost, with or without a verification period, and an operator ends that period. Callers wait in a queue or die
in it. `recover` and the handler fail, outlast their lease, or return more than can be stored.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Any, Final, get_args

import holdfast
from holdfast import NOT_DONE
from holdfast_jepsen.model.once import (
    LARGE_RESULT,
    RESULT,
    HandlerKind,
    OnceModel,
    Visit,
)
from holdfast_jepsen.model.payment import FAILS, NO_EFFECT, RETENTION, STALLS
from holdfast_jepsen.sim.library.payment_walk import ATTRIBUTION, CallbackError, NoEffect
from holdfast_jepsen.sim.library.store import TTL_SECONDS, Link, Store
from holdfast_jepsen.sim.table.pair import expect
from holdfast_jepsen.units import SECOND

if TYPE_CHECKING:
    from holdfast.protocol.requests import Request
    from holdfast.stores.connection.transport import Response
    from holdfast_jepsen.rng import Rng

KEY, LOCK_KEY = "jobs/1", "customer"
CALLERS: Final = ("call", "call", "call", "waiter", "waiter", "killed waiter")
FINDINGS: Final = (*(NOT_DONE,) * 8, RESULT, RESULT, LARGE_RESULT, None, False, FAILS, STALLS)
ANSWERS: Final = (RESULT, RESULT, NO_EFFECT, FAILS, STALLS)
EVENTS: Final = ("expiry", "restore", "unnoticed loss", "end of the period", *("",) * 4)


def walk_once(store: Store, rng: Rng) -> None:
    """Visit one key several times, and raise `Mismatch` at the first difference from the model."""
    model = OnceModel(rng.choice(get_args(HandlerKind.__value__)))
    shop = _Shop(store, model.kind)
    story: list[object] = [model.kind]
    callers: Any = (*CALLERS, "settle") if model.has_recover else CALLERS
    answers = ANSWERS if model.kind == "payment without find" else (*ANSWERS, LARGE_RESULT)
    for _ in range(rng.between(3, 8)):
        event = rng.choice(EVENTS)
        shop = _stage(event, shop, model)
        visit = Visit(rng.choice(callers), rng.choice(FINDINGS), rng.choice(answers))
        story += [event, visit]
        shown = shop.store.run(shop.perform(visit)), shop.listing
        if shown != (expected := (model.apply(visit), model.listing)):
            expect(f"the end of {story}".replace(LARGE_RESULT, "large"), shown, expected)


def _stage(event: str, shop: _Shop, model: OnceModel) -> _Shop:
    """Let `event` happen to the store and to the model, and return the application that runs afterwards."""
    store = shop.store
    if event == "expiry":
        store.actor.pause((RETENTION + 60) * SECOND)  # saves the renewals
        store.world.run(store.world.now + (RETENTION + 60) * SECOND)
        model.listing = None if model.listing == "done" else model.listing
        model.is_refusing = False
    elif event == "end of the period":
        store.run(shop.client.end_verification(**ATTRIBUTION))
        model.is_refusing = False
    elif event:
        store.run(shop.client.aclose())
        shop = _Shop(Store(store.world), model.kind)
        model.listing, model.is_refusing = None, event == "restore"
        if model.is_refusing:
            shop.store.run(shop.client.start_verification(**ATTRIBUTION))
    return shop


class _MortalLink(Link):
    """The link of a process that may be killed. From then on nothing is sent, and no response arrives."""

    is_dead = False

    async def send_once(self, endpoint: str, request: Request, *, seconds: float) -> Response:
        await self._hang_if_dead()
        response = await super().send_once(endpoint, request, seconds=seconds)
        await self._hang_if_dead()
        return response

    async def _hang_if_dead(self) -> None:
        if self.is_dead:
            await asyncio.Event().wait()


class _Shop:
    """An application whose callbacks answer as the current visit says, and record their calls."""

    def __init__(self, store: Store, kind: HandlerKind) -> None:
        self.store = store
        self.client = store.connect()
        self._kind = kind
        self._work = self._declare_handler(self.client)

    @property
    def listing(self) -> str | None:
        closed = self.store.node.query_table(lambda table: table.lock(KEY).closed)
        return None if closed is None else closed.by

    async def perform(self, visit: Visit) -> tuple[list[str], object]:
        self._visit = visit
        steps = self._steps = list[str]()
        try:
            result = await self._call(visit)
        except (CallbackError, NoEffect, TypeError, holdfast.HoldfastError) as error:
            result = type(error).__name__
        return steps, result.reference if isinstance(result, holdfast.Paid) else result

    async def _call(self, visit: Visit) -> object:
        if visit.caller == "call":
            return await self._work(1)
        if visit.caller == "settle":
            return await self.client.settle(self._work, 1)
        link = _MortalLink(self.store.node)
        client = self.store.connect(link)
        async with self.client.lock(LOCK_KEY):
            waiter = asyncio.create_task(self._declare_handler(client)(1))
            await asyncio.sleep(1)
            link.is_dead = visit.caller == "killed waiter"
        if not link.is_dead:
            async with contextlib.aclosing(client):
                return await waiter
        await asyncio.sleep(TTL_SECONDS + 1)
        waiter.cancel()
        with contextlib.suppress(asyncio.CancelledError, holdfast.HoldfastError):
            await waiter  # the answer of a dead process reaches nobody
        return None

    def _declare_handler(self, client: holdfast.AsyncClient) -> Any:
        async def recover(job: int) -> Any:
            return await self._answer("recover", self._visit.recover)

        async def work(job: int) -> Any:
            return await self._answer("body", self._visit.body)

        async def pay(job: int) -> holdfast.Outcome:
            return holdfast.Paid(await work(job))

        options: Any = {"lock": LOCK_KEY, "no_effect": NoEffect, "transaction": False}
        if self._kind == "payment without find":
            options |= {"find": None, "book": lambda job, outcome: None, "resend_for": 0}
            return client.payment("jobs/{job}", **options)(pay)
        if self._kind != "plain":
            options |= {"recover": recover, "verify": self._kind == "verifies"}
        return client.once("jobs/{job}", **options)(work)

    async def _answer(self, step: str, answer: object) -> object:
        self._steps.append(step)
        if answer in (FAILS, NO_EFFECT):
            raise CallbackError if answer == FAILS else NoEffect
        if answer != STALLS:
            return answer
        self.store.actor.pause(int((TTL_SECONDS + 1) * SECOND))
        await asyncio.sleep(0)
        return RESULT
