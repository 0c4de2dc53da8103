"""A workload of asyncio tasks that share one blocking client, some of which release a key whether or not they have got it.

A seed decides which task takes the next step, and whether a call runs on the event loop or on a thread. One step runs at a time.
Some tasks hide their calls in lambdas or use methods that were stored at the start; those release only what they have got.
Another client, which stands for another process, takes the key now and then. The invariants are:

* At most one task works under the key, and the lock table has that task's token all that time.
* A task that has the key can release it, also after asking for it again, and its child tasks can re-enter the lock.
* No lock is left at the end.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import random
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import product
from typing import TYPE_CHECKING, Final

import holdfast
from holdfast.testing import Cluster
from holdfast_jepsen.threads.workload import Report

if TYPE_CHECKING:
    from collections.abc import Callable

KEY: Final = "payments/1"
TASKS: Final = 4
ROUNDS: Final = 3
ROUTES: Final = ("event loop", "to_thread", "run_in_executor")
WRAPPINGS: Final = ("method", "method", "lambda", "stored method")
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
        self.pools = [ThreadPoolExecutor(1), ThreadPoolExecutor(1)]
        self.stored: dict[tuple[holdfast.Client, str], Callable[[str], bool]] = {}

    async def run(self) -> Report:
        for client, name in product((self.client, self.other), ("acquire_lock", "release_lock")):
            self.stored[client, name] = getattr(client, name)
        # The threads serve all tasks, so that they are no help in telling them apart.
        with self.pools[0], self.pools[1]:
            await asyncio.gather(*(self.work() for _ in range(TASKS)))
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
        wrapping = self.rng.choice(WRAPPINGS)
        self.report.reached[wrapping] += 1
        try:
            for _ in range(ROUNDS):
                style = self.rng.choice(STYLES)
                if style == "reentrant block":
                    await self.work_in_block()
                else:
                    client = self.other if style == "other process" else self.client
                    await self.work_without_block(client, wrapping, is_careless=style == "careless")
                await self.yield_turn()
        finally:
            self.pass_turn()

    async def work_without_block(
        self, client: holdfast.Client, wrapping: str, *, is_careless: bool
    ) -> None:
        is_hidden = wrapping != "method"
        call = partial(self.call, client, wrapping, ROUTES[1:] if is_hidden else ROUTES)
        is_granted = await call("acquire_lock", KEY)
        if is_granted:
            if self.rng.randrange(3) == 0:
                self.report.reached["repeated acquire"] += 1
                await call("acquire_lock", KEY)
            await self.run_body()
        elif (
            is_careless and not is_hidden
        ):  # each hidden call is another job, which the guard misses
            self.report.reached["release after a refusal"] += 1
            await self.yield_turn()
        else:
            return
        if await call("release_lock", KEY) is not is_granted:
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

    async def call(
        self, client: holdfast.Client, wrapping: str, routes: tuple[str, ...], name: str, key: str
    ) -> bool:
        route = self.rng.choice(routes)
        self.report.reached[route] += 1
        method: Callable[[str], bool] = {
            "method": getattr(client, name),
            "lambda": lambda key: getattr(client, name)(key),  # noqa: PLW0108 - the thread looks the method up
            "stored method": self.stored[client, name],
        }[wrapping]
        if route == "event loop":
            return method(key)
        job = partial(method, key)
        if route == "to_thread":
            job = partial(contextvars.copy_context().run, job)
        return await asyncio.get_running_loop().run_in_executor(self.rng.choice(self.pools), job)

    async def run_body(self) -> None:
        self.inside += 1
        held = self.cluster.held()
        for _ in range(self.rng.randrange(1, 4)):
            await self.yield_turn()
            if self.inside > 1 or self.cluster.held() != held:
                self.report.violations.append("a task has worked without having the key to itself")
        self.inside -= 1
