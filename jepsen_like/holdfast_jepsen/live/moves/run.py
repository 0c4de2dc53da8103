"""One run: workers collect payments on a source, while `holdfast move` is started, interrupted and finished.

    before   two workers use the source, until it has keys that are done, declined, pending and in doubt. One begins a slow charge
    move     the command runs as the plan says. Early workers start on the target once it is reserved, and the slow charge ends
             after the seal. The source's victim is killed in the middle of its work
    after    the forgotten worker still gets messages, which the source must refuse. In some seeds, a worker of the target is killed
    finish   every order is delivered again to the target, and an operator resolves the keys in doubt from the provider's records

An ordinary order is published twice at first, and so is delivered at least three times.
`checker/moves.py` then judges the locks, and `checker/payments.py` the money.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
import time
from collections import Counter
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Final

import holdfast
from holdfast_jepsen.checker import moves
from holdfast_jepsen.checker.moves import SOURCE
from holdfast_jepsen.history.payments import DECLINED, PENDING, PREFIX
from holdfast_jepsen.live import reported_calls
from holdfast_jepsen.live.moves.commands import CommandFailed, Operator
from holdfast_jepsen.live.moves.plan import CUSTOMERS
from holdfast_jepsen.live.moves.shop import SLOW_CUSTOMER, Shop
from holdfast_jepsen.live.moves.stores import OPERATOR, run_in_background, start_store
from holdfast_jepsen.live.net.network import Unavailable
from holdfast_jepsen.live.processes import poll

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from holdfast_jepsen.checker.lost_grants import Call
    from holdfast_jepsen.live.moves.plan import Plan
    from holdfast_jepsen.live.moves.stores import WatchedStore

FORGOTTEN: Final = "forgotten"
VICTIM: Final = "victim"
"""The source's second worker. It has one thread, so its calls can take the fast paths."""
LATE_VICTIM: Final = "late-victim"
THREADS: Final = 3
IN_DOUBT: Final = "in_doubt"
FORGOTTEN_ORDERS: Final = 6
"""The orders without a lookup that go to the forgotten worker after the move. Without a seal, it would charge most of them."""
CALLED_OFF_HOLDS: Final = 10
"""The holds that a source must grant after a move was called off. They outdate the copy."""
ROUNDS_MAX: Final = 8
"""The most rounds of deliveries and resolutions at the end. They outlast the lease of a worker that was killed."""
POLL_SECONDS: Final = 0.05
STEP_TIMEOUT_SECONDS: Final = 180.0


@dataclass(slots=True)
class Result:
    """The findings of a run.

    Attributes:
        events: The stages that each interruption has left behind.
        counts: How many holds, refusals and outcomes the run had.
        doubts: The reasons why the run is inconclusive, unless it has violations.
    """

    plan: Plan
    events: list[str] = field(default_factory=list)
    counts: dict[str, int] = field(default_factory=dict)
    violations: list[str] = field(default_factory=list)
    doubts: list[str] = field(default_factory=list)

    @property
    def verdict(self) -> str:
        """Return `valid`, `invalid` or `unknown`."""
        return "invalid" if self.violations else "unknown" if self.doubts else "valid"


class MoveRun:
    """Executes a plan, and writes its files to `directory`.

    Args:
        checkout: The checkout whose client the source's workers use, or None for the harness's own.
    """

    def __init__(self, plan: Plan, directory: Path, checkout: Path | None = None) -> None:
        self._plan = plan
        self._directory = directory
        self._checkout = checkout
        self._result = Result(plan)
        self._counts = Counter[str]()
        self._origin = time.monotonic()
        self._shop = Shop(plan.seed)
        self._shop_address = ""
        self._stack = contextlib.AsyncExitStack()
        self._stores: list[WatchedStore] = []
        """The source, and then the targets. The last one is the current target."""
        self._workers: dict[str, reported_calls.Worker] = {}
        self._stores_of_workers: dict[str, str] = {}

    async def execute(self) -> Result:
        """Return the result. A run whose servers or workers do not get ready, or whose store does not respond, is unknown."""
        self._directory.mkdir(parents=True, exist_ok=True)
        try:
            async with self._stack:
                await self._prepare()
                await self._move()
                await self._work_on_both_stores()
                await self._finish()
        except (Unavailable, holdfast.Unreachable, holdfast.UnknownOutcome) as error:
            self._result.doubts.append(str(error))
        except CommandFailed as error:
            self._result.violations.append(str(error))
        self._judge()
        self._write_files()
        return self._result

    @property
    def _source(self) -> WatchedStore:
        return self._stores[0]

    @property
    def _target(self) -> WatchedStore:
        return self._stores[-1]

    async def _prepare(self) -> None:
        self._shop_address = await self._stack.enter_async_context(self._shop.serve())
        await self._add_store(self._plan.source, SOURCE)
        await self._start_worker(FORGOTTEN, self._source, THREADS)
        await self._start_worker(VICTIM, self._source, threads=1)
        await self._source.add_old_records()
        for name in (FORGOTTEN, VICTIM):
            self._workers[name].send(url=self._source.url)
        await self._add_target()

        async def has_every_state() -> bool:
            states = {each.by for each in await self._list_closures(self._source)}
            return states >= {"done", DECLINED, PENDING, IN_DOUBT}

        await self._require("the source did not get keys in every state", has_every_state)

    async def _move(self) -> None:
        plan = self._plan
        operator = Operator(self._source, self._directory, plan.copied_records)
        if plan.is_control:
            await operator.copy_without_seal(self._target)
            self._workers[_name_early_worker(self._target)].send(url=self._target.url)
            return
        slow = self._shop.send_to(FORGOTTEN, SLOW_CUSTOMER).order
        await self._require(
            "the slow charge did not begin",
            lambda: slow.key in self._shop.provider.idempotency_keys,
        )
        if not plan.kills_at_seal:
            await self._kill_at_work(VICTIM)
        async with run_in_background(self._disturb_drain()):
            for interruption in plan.interruptions:
                await operator.interrupt_move(self._target, interruption)
                stages = await self._source.read_stage(), await self._target.read_stage()
                self._result.events.append(f"{interruption}: then {stages[0]} and {stages[1]}")
                if interruption.calls_off and stages[0] == "called_off":
                    await self._work_on_source_again(is_target_spoiled=stages[1] == "receiving")
            await operator.finish_move(self._target)

    async def _disturb_drain(self) -> None:
        """Keep the drain waiting until an early worker has tried the target, and for the plan's time after that."""
        early = _name_early_worker(self._target)
        await self._require("the source was not sealed", lambda: self._source.seals)
        if self._plan.kills_at_seal:
            await self._workers[VICTIM].kill()
        await self._require(
            "the early worker made no call",
            lambda: any(it.answered for it in self._list_calls(early)),
        )
        await asyncio.sleep(self._plan.slow_seconds)
        self._shop.slow_charge_may_end.set()

    async def _work_on_source_again(self, *, is_target_spoiled: bool) -> None:
        since = self._read_clock()

        def has_granted() -> bool:
            holds = [
                each for each in self._list_calls(FORGOTTEN) if each.hold and each.asked > since
            ]
            return len(holds) >= CALLED_OFF_HOLDS

        if not await poll(has_granted, STEP_TIMEOUT_SECONDS, POLL_SECONDS):
            raise CommandFailed("endless seal: the source grants nothing after `unseal`")
        if is_target_spoiled:
            await self._add_target()

    async def _work_on_both_stores(self) -> None:
        early = _name_early_worker(self._target)
        await self._require(
            "the target granted nothing", lambda: any(it.hold for it in self._list_calls(early))
        )
        sent = [
            self._shop.send_to(FORGOTTEN, CUSTOMERS[number % len(CUSTOMERS)])
            for number in range(FORGOTTEN_ORDERS)
        ]
        if self._plan.kills_after_move and not self._plan.is_control:
            await self._start_worker(LATE_VICTIM, self._target, THREADS)
            self._workers[LATE_VICTIM].send(url=self._target.url)
            await self._kill_at_work(LATE_VICTIM)
        await self._require(
            "the forgotten worker did not try its orders", lambda: not any(it.worker for it in sent)
        )

    async def _finish(self) -> None:
        for name, store in self._stores_of_workers.items():
            if store != self._target.name:
                await self._workers[name].kill()
        queue = self._shop.queue
        self._shop.stop_orders()
        for _ in range(ROUNDS_MAX):
            queue.redeliver()
            await self._require("the workers did not end their deliveries", queue.is_idle)
            if not queue.list_unfinished():
                break
            await self._resolve_doubts()
        await self._audit()

    async def _resolve_doubts(self) -> None:
        """Decide the keys in doubt that no lookup can finish. No worker has a message, and the provider has no open request."""
        client, provider = self._target.client, self._shop.provider
        for closure in await self._list_closures(self._target):
            order = self._shop.orders[closure.key]
            if closure.by != IN_DOUBT or provider.knows(order):
                continue
            result = None
            if movements := provider.movements.get(order.key):
                async with client.lock(order.customer, wait=STEP_TIMEOUT_SECONDS) as grant:
                    self._shop.ledger.capture(order.customer, order.payment, grant.token)
                result = json.dumps(movements[0].reference)
            self._counts["resolved doubts"] += await client.resolve(
                order.key, token=closure.token, result=result, reason="checked", operator=OPERATOR
            )

    async def _audit(self) -> None:
        violations, shop = self._result.violations, self._shop
        closed = {each.key: each.by for each in await self._list_closures(self._target)}
        self._counts.update(f"orders {closed.get(key, DECLINED)}" for key in shop.orders)
        for violation in shop.audit(closed).violations:
            is_double = len(shop.provider.movements.get(violation.partition(":")[0], ())) > 1
            violations.append(f"{'double charge' if is_double else 'wrong books'}: {violation}")
        violations += (f"unfinished message: {it.order.key}" for it in shop.queue.list_unfinished())
        missing = await self._target.list_missing_old_records()
        violations += (f"missing record: {key}" for key in missing)

    def _judge(self) -> None:
        result, seen = self._result, self._observe()
        result.violations += moves.find_violations(seen)
        result.violations += (f"wrong books: {each}" for each in self._shop.ledger.close())
        for name, worker in self._workers.items():
            if (code := worker.failure) is not None:
                result.violations.append(f"failed worker: {name} ended with {code}; see {name}.log")
        # A frozen command may hold a transaction of the store, and a starved worker may miss its renewals.
        lost_locks, load = list(moves.find_lost_locks(seen)), reported_calls.read_load_per_core()
        if any(each.freezes for each in self._plan.interruptions):
            self._counts["locks lost in a run with a freeze"] = len(lost_locks)
        elif lost_locks and load > reported_calls.LOAD_PER_CORE_MAX:
            result.doubts.append(
                f"a lock was lost at a load of {load:.1f} per core; repeat the run on a quieter machine"
            )
        else:
            result.violations += lost_locks
        for call in seen.calls:
            side = "source" if seen.stores[call.worker] == SOURCE else "target"
            self._counts[f"holds of the {side}"] += call.hold is not None
            self._counts[f"refusals by the sealed {side}"] += call.error.startswith("Sealed")
        result.counts = dict(+self._counts)

    async def _add_store(self, kind: str, name: str) -> None:
        starting = start_store(kind, name, self._directory, self._read_clock)
        self._stores.append(await self._stack.enter_async_context(starting))

    async def _add_target(self) -> None:
        """Start a new target, and a worker that uses it as soon as it is reserved."""
        await self._add_store(self._plan.target, f"target-{len(self._stores)}")
        target = self._target
        early = await self._start_worker(_name_early_worker(target), target, THREADS)

        async def switch_when_reserved() -> None:
            await poll(lambda: target.seals, math.inf, POLL_SECONDS)
            early.send(url=target.url)

        await self._stack.enter_async_context(run_in_background(switch_when_reserved()))

    async def _start_worker(
        self, name: str, store: WatchedStore, threads: int
    ) -> reported_calls.Worker:
        """Start a worker, which waits until it is sent the address of `store`."""
        arguments = [name, self._shop_address, f"--threads={threads}", f"--seed={self._plan.seed}"]
        self._stores_of_workers[name] = store.name
        worker = self._workers[name] = await reported_calls.start_worker(
            "holdfast_jepsen.live.moves.worker",
            arguments,
            self._directory / f"{name}.log",
            self._origin,
            self._checkout if store.name == SOURCE else None,
        )
        self._stack.push_async_callback(worker.kill)
        return worker

    async def _kill_at_work(self, name: str) -> None:
        def is_at_work() -> bool:
            return any(each.hold and each.answered is None for each in self._list_calls(name))

        await self._require(f"{name} took no lock", is_at_work)
        await self._workers[name].kill()

    async def _require(self, failure: str, condition: Callable[[], object]) -> None:
        if not await poll(condition, STEP_TIMEOUT_SECONDS, POLL_SECONDS):
            raise Unavailable(f"{failure} within {STEP_TIMEOUT_SECONDS:g} s")

    @staticmethod
    async def _list_closures(store: WatchedStore) -> list[holdfast.Closure]:
        return [each async for each in store.client.all_closures(PREFIX)]

    def _list_calls(self, worker: str) -> list[Call]:
        return self._workers[worker].list_calls()

    def _read_clock(self) -> float:
        return time.monotonic() - self._origin

    def _observe(self) -> moves.Observations:
        calls = [call for name in self._workers for call in self._list_calls(name)]
        seals = [seal for store in self._stores for seal in store.seals.values()]
        calls.sort(key=lambda call: call.asked)
        return moves.Observations(calls, self._stores_of_workers, seals)

    def _write_files(self) -> None:
        seen = self._observe()
        run = {"result": asdict(self._result), "seals": list(map(asdict, seen.seals))}
        (self._directory / "run.json").write_text(json.dumps(run, indent=1))
        lines = (f"{json.dumps(asdict(call))}\n" for call in seen.calls)
        (self._directory / "calls.jsonl").write_text("".join(lines))


def _name_early_worker(target: WatchedStore) -> str:
    return f"early-on-{target.name}"
