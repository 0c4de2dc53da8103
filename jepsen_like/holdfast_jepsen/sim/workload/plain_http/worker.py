"""The loop of a `plain-http` worker, which takes locks and delivers jobs in opened and in implicit sessions."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from holdfast.wire import MS_PER_SECOND
from holdfast_jepsen.sim.checker.final_answers import FinalAnswerChecker
from holdfast_jepsen.sim.workload.plain_http.caller import Caller
from holdfast_jepsen.sim.workload.plain_http.once import Delivery, Provider
from holdfast_jepsen.sim.workload.plain_http.sessions import Session
from holdfast_jepsen.workload.recorder import COMPLETE

if TYPE_CHECKING:
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.client import SimClient
    from holdfast_jepsen.sim.nodes import Nodes

DELIVERY_SHARE: Final = 0.35
FAILED_SHARE: Final = 0.1


class PlainHttpWorkload:
    """The workers of one cluster, with the checks of what they were told and what they did."""

    def __init__(self, cluster: Nodes, rng: Rng) -> None:
        self._history = cluster.history
        self._checker = FinalAnswerChecker(cluster)
        self._provider = Provider(rng)

    async def work(self, client: SimClient) -> None:
        """Run one worker process until it is killed. It opens a new session whenever it has closed or lost one."""
        caller = Caller(client, self._checker)
        while True:
            session = Session(caller)
            await session.open()
            tasks = 2 if client.rng.chance(client.mix.pairs) else 1
            await asyncio.gather(*(self._run_rounds(caller, session) for _ in range(tasks)))
            await session.close()

    def check(self) -> list[str]:
        """Return the violations of a finished run. Call this before the checkers of the history, which it amends."""
        found = self._checker.check()
        forced = {each.token for each in self._history.operations if each.kind == "force"}
        return [*found, *self._provider.check(forced | self._checker.tokens_of_reused_sessions)]

    async def _run_rounds(self, caller: Caller, opened: Session) -> None:
        mix, rng = caller.client.mix, caller.rng
        implicit: list[Session] = []

        def choose_session() -> Session:
            if opened.is_usable and not rng.chance(mix.implicit):
                return opened
            implicit.append(Session(caller))
            return implicit[-1]

        while True:
            await caller.sleep(caller.draw_ms(mix.think_ms) / MS_PER_SECOND)
            keys = rng.sample(mix.keys, 2 if rng.chance(mix.several) else 1)
            if rng.chance(DELIVERY_SHARE):
                keys[0] = self._provider.draw_job()
                await Delivery(self._provider, keys, choose_session).call()
            else:
                await _hold_lock(choose_session(), keys)
            while implicit:
                await implicit.pop().close()
            if not opened.is_usable or rng.chance(mix.close):
                return


async def _hold_lock(session: Session, keys: list[str]) -> None:
    caller = session.caller
    mix, rng = caller.client.mix, caller.rng
    grant = await session.acquire(keys)
    if grant is None or grant.code is not None:
        return
    token = grant.body["token"]
    work_ms = caller.draw_ms(mix.ttl_ms if rng.chance(mix.overstay) else mix.work_ms)
    if not await session.work(token, work_ms / MS_PER_SECOND):
        return
    if rng.chance(mix.complete):
        await session.end_hold(COMPLETE(session.id, token, "sent", caller.draw_ms(mix.retain_ms)))
    else:
        await session.release(token, "failed" if rng.chance(FAILED_SHARE) else None)
