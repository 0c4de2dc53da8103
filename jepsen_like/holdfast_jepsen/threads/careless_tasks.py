"""A workload of asyncio tasks that share one blocking client, some of which release a key whether or not they have got it.

A seed decides which task takes the next step, and whether a call runs on the event loop or on a thread. One step runs at a time.
Another client, which stands for another process, takes the key now and then. The invariants are:

* At most one task works under the key, and the lock table has that task's token all that time.
* A task that has the key can release it, and its child tasks can re-enter the lock.
* No lock is left at the end.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import random
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Final, TypeVar

import holdfast
from holdfast.testing import Cluster
from holdfast_jepsen.threads.workload import Report

if TYPE_CHECKING:
    from collections.abc import Callable

T = TypeVar("T")

KEY: Final = "payments/1"
TASKS: Final = 4
ROUNDS: Final = 3
ROUTES: Final = ("event loop", "to_thread", "run_in_executor")
STYLES: Final = ("careful", "careless", "careless", "reentrant block", "other process")


def run_seed(seed: int) -> Report:
    """Run the tasks in the order that `seed` determines, and return the report."""
    logging.disable(logging.WARNING)
    try:
        with Cluster() as cluster:
            return contextvars.Context().run(asyncio.run, _Run(seed, cluster).run())
    finally:
        logging.disable(logging.NOTSET)


class _Run:
    def __init__(self, seed: int, cluster: Cluster) -> None:
        self.rng = random.Random(seed)
        self.cluster = cluster
        self.client, self.other = cluster.connect_sync(), cluster.connect_sync()
        self.report = Report()
        self.turns: list[asyncio.Event] = []
        self.inside = 0

    async def run(self) -> Report:
        # One thread serves all tasks, so that it is no help in telling them apart.
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        tasks = [asyncio.create_task(self.work()) for _ in range(TASKS)]
        await asyncio.gather(*tasks)
        if self.cluster.held():
            self.report.violations.append("the key is stranded")
        return self.report

    async def yield_turn(self, *, is_first: bool = False) -> None:
        """Suspend the current task, and let the seed choose which task runs next. The seed may choose the same task again."""
        self.turns.append(turn := asyncio.Event())
        if not is_first or len(self.turns) == TASKS:
            self.pass_turn()
        await turn.wait()

    def pass_turn(self) -> None:
        if self.turns:
            self.turns.pop(self.rng.randrange(len(self.turns))).set()

    async def work(self) -> None:
        await self.yield_turn(is_first=True)
        try:
            for _ in range(ROUNDS):
                style = self.rng.choice(STYLES)
                if style == "reentrant block":
                    await self.work_in_block()
                else:
                    client = self.other if style == "other process" else self.client
                    await self.work_without_block(client, is_careless=style == "careless")
                await self.yield_turn()
        finally:
            self.pass_turn()

    async def work_without_block(self, client: holdfast.Client, *, is_careless: bool) -> None:
        is_granted = await self.call(client.acquire_lock)
        if is_granted:
            await self.run_body()
        elif is_careless:
            self.report.reached["release after a refusal"] += 1
            await self.yield_turn()
        else:
            return
        if await self.call(client.release_lock) is not is_granted:
            fault = "a holder could not release" if is_granted else "a refused task has released"
            self.report.violations.append(f"{fault} the key")

    async def work_in_block(self) -> None:
        try:
            with self.client.lock(KEY, reentrant=True):
                await asyncio.create_task(self.reenter())
        except holdfast.NotAcquired:
            self.report.reached["refused block"] += 1

    async def reenter(self) -> None:
        try:
            with self.client.lock(KEY, reentrant=True):
                self.report.reached["re-entry"] += 1
                await self.run_body()
        except holdfast.NotAcquired:
            self.report.violations.append("a holder's child task could not enter again")

    async def call(self, method: Callable[[str], T]) -> T:
        route = self.rng.choice(ROUTES)
        self.report.reached[route] += 1
        if route == "to_thread":
            return await asyncio.to_thread(method, KEY)
        if route == "run_in_executor":
            return await asyncio.get_running_loop().run_in_executor(None, method, KEY)
        return method(KEY)

    async def run_body(self) -> None:
        self.inside += 1
        held = self.cluster.held()
        for _ in range(self.rng.randrange(1, 4)):
            await self.yield_turn()
            if self.inside > 1 or self.cluster.held() != held:
                self.report.violations.append("a task has worked without having the key to itself")
        self.inside -= 1
