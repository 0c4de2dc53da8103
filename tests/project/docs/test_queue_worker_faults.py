"""Tests that the worker of docs/guide/queue-worker.md keeps the books right through freezes, kills and the loss of the leader.

Several processes run the page's program, with only its addresses and its lease replaced. The test is their queue. A seed decides
the messages, and the fault that each one meets; which worker gets a message depends on timing. A message comes again only after
"retry" or a kill, and most have no duplicate, so a wrong acknowledgement shows in the books.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import re
import runpy
import signal
import sys
from collections import Counter, deque
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import pytest
from queue_worker_page import LEDGER_FILE, NODES, save_programs

import holdfast
from holdfast_ledger import Ledger
from kit.waiting import until

if TYPE_CHECKING:
    from holdfast_coordinator.local_cluster import LocalCluster

HOST = Path(__file__).with_name("queue_worker_host.py")
CUSTOMERS = ("c-1", "c-2", "c-3")
WORKERS = 4
"""More than the faults that wait for other workers, so that one worker always goes on."""
SHORT_LEASE_SECONDS = 2
PAGE_LEASE_SECONDS = 10
RUN_SECONDS_MAX = 240
RETRY_DELAY_SECONDS = 0.2
HOPELESS_DELIVERIES_MAX = 2
"""The queue's limit for a refund of a declined payment. Other messages are delivered until they have an outcome."""
LINES_OF_A_DELIVERY = 20
"""About the number of lines of the worker that a message passes."""
DELIVERY_SECONDS = 0.03
"""About the time of a delivery that does not wait for its key."""


@dataclass(frozen=True)
class Fault:
    """What happens to a worker, and where.

    A `freeze` lasts for `leases`. A worker that is `overtaken` stays frozen until another payment of its customer is done, and
    one that is `abandoned` until all messages are, including its own.
    """

    kind: Literal["freeze", "overtaken", "abandoned", "kill", "leader"]
    point: Literal["line", "provider", "booking"]
    """Before a line of the worker, after the provider has decided, or after a booking's INSERT."""
    count: int = 1
    delay_seconds: float = 0
    """How long the worker runs on from the point, so that a signal can also arrive inside a library."""
    leases: float = 0


@dataclass(eq=False)
class Delivery:
    message: dict[str, Any]
    fault: Fault | None = None
    """Stays until a worker reaches its point."""
    hopeless_count: int = 0


@dataclass
class Plan:
    """The messages of a run, and the net amount that each payment must have in the end."""

    deliveries: list[Delivery] = field(default_factory=list)
    amounts: dict[str, int] = field(default_factory=dict)

    def add_capture(self, customer: str, amount: int, fault: Fault | None = None) -> Delivery:
        payment = f"p-{len(self.amounts)}"
        self.amounts[payment] = 0 if is_declined(amount) else amount
        message = {"payment": payment, "customer": customer, "amount": amount, "currency": "EUR"}
        self.deliveries.append(Delivery(message, fault))
        return self.deliveries[-1]

    def add_refund(self, capture: Delivery, amount: int, *, is_paid: bool) -> None:
        refund = {"refund_id": f"r-{len(self.deliveries)}", "amount": amount}
        self.deliveries.append(Delivery(capture.message | refund))
        if is_paid:
            self.amounts[capture.message["payment"]] -= amount


def is_declined(amount: int) -> bool:
    return amount % 100 == 13


def draw_fault(rng: random.Random) -> Fault:
    kind = rng.choices(["freeze", "kill", "leader"], [16, 3, 1])[0]
    leases = rng.choice([rng.uniform(0, 0.5), rng.uniform(1.1, 1.8)])
    point = rng.choice(["line", "line", "provider", "booking"])
    count = rng.randint(1, LINES_OF_A_DELIVERY) if point == "line" else 1
    return Fault(kind, point, count, rng.choice([0, rng.uniform(0, DELIVERY_SECONDS)]), leases)


def draw_plan(seed: int, payments: int, faults: int) -> Plan:
    """Draw messages of every kind in a random order, with random faults and with one certain fault of each kind."""
    rng, plan = random.Random(seed), Plan()  # noqa: S311 - a seeded test
    for number in range(payments):
        amount = 100 * rng.randint(50, 99) + (13 if number % 5 == 0 else rng.randint(20, 99))
        capture = plan.add_capture(rng.choice(CUSTOMERS), amount)
        is_captured = not is_declined(amount)
        plan.add_refund(capture, rng.randint(120, 199), is_paid=is_captured)
        if number % 5 == 1:
            plan.add_refund(capture, 513, is_paid=False)
        elif number % 5 == 2:
            plan.add_refund(capture, amount + 1, is_paid=False)
        elif number % 5 == 3:  # either of these fits, but not both
            plan.add_refund(capture, amount // 200 * 100 + 100, is_paid=True)
            plan.add_refund(capture, amount // 200 * 100 + 100, is_paid=False)
    plan.deliveries += [Delivery(each.message) for each in rng.sample(plan.deliveries, payments)]
    for delivery in rng.sample(plan.deliveries, faults):
        delivery.fault = draw_fault(rng)
    for kind in ("overtaken", "overtaken", "kill", "leader"):
        plan.add_capture(rng.choice(CUSTOMERS), 2500, Fault(kind, "provider"))
    rng.shuffle(plan.deliveries)
    early = plan.add_capture(rng.choice(CUSTOMERS), 2500)
    plan.add_refund(early, 500, is_paid=True)
    plan.deliveries.insert(0, plan.deliveries.pop())  # the first message refunds the last
    return plan


class Worker:
    """A process that runs the page's program."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._process: asyncio.subprocess.Process | None = None

    async def start(self) -> None:
        pipes = {"stdin": asyncio.subprocess.PIPE, "stdout": asyncio.subprocess.PIPE}
        with (self._folder / "workers.log").open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                sys.executable, HOST, cwd=self._folder, stderr=log, **pipes
            )
        assert await self.read_word() == "ready"

    async def kill(self) -> None:
        if self._process is not None:
            with contextlib.suppress(ProcessLookupError):
                self._process.kill()
            await self._process.communicate()

    def send_signal(self, number: signal.Signals) -> None:
        self._process.send_signal(number)

    def write_line(self, line: str) -> None:
        self._process.stdin.write(f"{line}\n".encode())

    async def read_word(self) -> str:
        """Return the last word of the next line of output."""
        line = await self._process.stdout.readline()
        assert line, f"a worker has ended: {(self._folder / 'workers.log').read_text()[-2000:]}"
        return line.decode().split()[-1]


class Queue:
    """Delivers the messages of a plan to workers, as the page prescribes, and causes the plan's faults."""

    def __init__(
        self, plan: Plan, cluster: LocalCluster, hf: holdfast.AsyncClient, lease: float
    ) -> None:
        self.seen: Counter[str] = Counter()
        """How often each outcome and fault has happened."""
        self._plan, self._cluster, self._hf, self._lease = plan, cluster, hf, lease
        self._ready = deque(plan.deliveries)
        self._open = set(plan.deliveries)
        self._declined: set[str] = set()
        self._cluster_change = asyncio.Lock()
        self._tasks = asyncio.TaskGroup()

    async def drain(self, workers: list[Worker]) -> None:
        """Start the workers, and deliver messages until all are acknowledged."""
        async with asyncio.timeout(RUN_SECONDS_MAX), self._tasks:
            for worker in workers:
                self._tasks.create_task(self._feed(worker))

    async def _feed(self, worker: Worker) -> None:
        await worker.start()
        while True:
            await until(lambda: self._ready or not self._open, seconds_max=RUN_SECONDS_MAX)
            if not self._open:
                return
            delivery = self._ready.popleft()
            self._follow_outcome(delivery, await self._deliver(delivery, worker))

    async def _deliver(self, delivery: Delivery, worker: Worker) -> str:
        fault = delivery.fault
        pause = [fault.point, fault.count] if fault else [None, 0]
        worker.write_line(json.dumps([delivery.message, *pause]))
        if (outcome := await worker.read_word()) != "paused":
            return outcome
        delivery.fault = None
        if fault.delay_seconds:
            worker.write_line("")
            await asyncio.sleep(fault.delay_seconds)
        await self._cause(fault, delivery, worker)
        self.seen["long freeze" if fault.kind == "freeze" and fault.leases > 1 else fault.kind] += 1
        if fault.kind == "kill":
            return "no answer"
        if not fault.delay_seconds:
            worker.write_line("")
        return await worker.read_word()

    async def _cause(self, fault: Fault, delivery: Delivery, worker: Worker) -> None:
        if fault.kind == "kill":
            await worker.kill()
            await worker.start()
            return
        if fault.kind == "leader":
            await self._kill_leader()
            return
        worker.send_signal(signal.SIGSTOP)
        if fault.kind == "freeze":
            await asyncio.sleep(fault.leases * self._lease)
        elif fault.kind == "overtaken":
            other = self._plan.add_capture(delivery.message["customer"], 700)
            self._put_first(other)
            await until(lambda: other not in self._open, seconds_max=RUN_SECONDS_MAX)
        else:
            self._put_first(Delivery(delivery.message))
            await until(lambda: self._open == {delivery}, seconds_max=RUN_SECONDS_MAX)
        worker.send_signal(signal.SIGCONT)

    async def _kill_leader(self) -> None:
        """Kill the leader, and return at once, so that the worker goes on during the election."""
        await self._cluster_change.acquire()
        leader = await until(self._find_leader, ignoring=(holdfast.HoldfastError,))
        await self._cluster.kill(leader)
        self._tasks.create_task(self._restart_after_election(leader))

    async def _restart_after_election(self, killed: str) -> None:
        await until(
            self._find_leader,
            lambda leader: leader not in (None, killed),
            ignoring=(holdfast.HoldfastError,),
        )
        self.seen["new leader"] += 1
        await self._cluster.start(killed)
        self._cluster_change.release()

    async def _find_leader(self) -> str | None:
        return (await self._hf.status()).leader

    def _put_first(self, delivery: Delivery) -> None:
        self._open.add(delivery)
        self._ready.appendleft(delivery)

    def _follow_outcome(self, delivery: Delivery, outcome: str) -> None:
        self.seen[outcome] += 1
        payment, is_refund = delivery.message["payment"], "refund_id" in delivery.message
        if outcome == "declined" and not is_refund:
            self._declined.add(payment)
        if is_refund and payment in self._declined:
            delivery.hopeless_count += 1
        if outcome in ("retry", "no answer") and delivery.hopeless_count < HOPELESS_DELIVERIES_MAX:
            asyncio.get_running_loop().call_later(RETRY_DELAY_SECONDS, self._ready.append, delivery)
        else:
            self._open.remove(delivery)


async def run_plan(
    plan: Plan,
    cluster: LocalCluster,
    folder: Path,
    books: str,
    *,
    lease: float = SHORT_LEASE_SECONDS,
    mistakes: dict[str, str] | None = None,
    worker_count: int = WORKERS,
) -> Counter[str]:
    """Deliver all messages, check that no key stays blocked, and count the outcomes, faults and logged errors."""
    settings = {
        NODES: cluster.endpoints,
        LEDGER_FILE: repr(books),
        f"ttl={PAGE_LEASE_SECONDS}": f"ttl={lease}",
    }
    save_programs(folder, settings | (mistakes or {}))
    async with (
        cluster,
        holdfast.connect(cluster.endpoints) as hf,
        contextlib.AsyncExitStack() as stack,
    ):
        queue = Queue(plan, cluster, hf, lease)
        workers = [Worker(folder) for _ in range(worker_count)]
        for worker in workers:
            stack.push_async_callback(worker.kill)
        await queue.drain(workers)
        # The workers still run, so neither their exit nor their lease frees a key that they have kept.
        with Ledger(books) as ledger:
            for customer in CUSTOMERS:
                async with hf.lock(customer + "collectPayment", wait=lease + 20) as grant:
                    await asyncio.to_thread(ledger.raise_floor, grant)
    log = (folder / "workers.log").read_text()
    return queue.seen + Counter(re.findall(r"^(\w+)\(", log, re.MULTILINE))


def list_wrong_amounts(plan: Plan, folder: Path, books: str) -> list[tuple[int, int, int]]:
    """Return the amounts of the plan, the provider and the ledger, for each payment in which they differ."""
    provider = runpy.run_path(str(folder / "stand_ins.py"))["Provider"]()
    with contextlib.chdir(folder), Ledger(books) as ledger:
        ledger.check_balanced()
        amounts = [
            (amount, provider.net_amount(payment), ledger.net_amount(payment))
            for payment, amount in plan.amounts.items()
        ]
    return [each for each in amounts if len(set(each)) > 1]


@pytest.mark.parametrize(
    "database",
    [
        "sqlite",
        pytest.param("postgres", marks=[pytest.mark.needs("postgres_server"), pytest.mark.release]),
    ],
)
@pytest.mark.parametrize(
    ("seed", "payments", "faults", "lease"),
    [
        (0, 10, 12, SHORT_LEASE_SECONDS),
        *(
            pytest.param(seed, 40, 50, SHORT_LEASE_SECONDS, marks=pytest.mark.release)
            for seed in range(1, 6)
        ),
        pytest.param(6, 10, 12, PAGE_LEASE_SECONDS, marks=pytest.mark.release),
    ],
)
async def test_provider_and_ledger_agree_after_freezes_kills_and_the_loss_of_the_leader(
    seed: int,
    payments: int,
    faults: int,
    lease: float,
    database: str,
    new_cluster,
    tmp_path: Path,
    request: pytest.FixtureRequest,
) -> None:
    plan, folder = draw_plan(seed, payments, faults), tmp_path / "workers"
    expected = {"Stale", "NotCaptured", "RefundRefused", "declined", "kill", "new leader"}
    books = str(tmp_path / "ledger.db")
    if database == "postgres":  # on SQLite, this worker would block all bookings
        books = request.getfixturevalue("postgres_url")
        plan.add_capture(CUSTOMERS[0], 2500, Fault("abandoned", "booking"))
        plan.deliveries.insert(1, plan.deliveries.pop())
        expected.add("abandoned")
    seen = await run_plan(plan, new_cluster(), folder, books, lease=lease)
    print(dict(sorted(seen.items())))  # noqa: T201 - `pytest -rP` shows what a seed has done
    assert list_wrong_amounts(plan, folder, books) == []
    assert expected <= seen.keys()


@pytest.mark.release
@pytest.mark.parametrize(
    ("right", "wrong", "fault", "amounts"),
    [
        pytest.param(
            'return "retry"  # Stale',
            'return "done" if type(error).__name__ == "Stale" else "retry"  #',
            "overtaken",
            (2500, 2500, 0),
            id="acknowledging after Stale",
        ),
        pytest.param(
            "idempotency_key(payment, action)",
            'hf.grant_of(row["customer"] + "collectPayment").fence',
            "kill",
            (2500, 5000, 2500),
            id="a new idempotency key for each attempt",
            marks=pytest.mark.release,
        ),
    ],
)
async def test_books_differ_if_a_mistake_is_planted_in_the_worker(
    right: str, wrong: str, fault: str, amounts: tuple[int, int, int], new_cluster, tmp_path: Path
) -> None:
    plan, folder, books = Plan(), tmp_path / "workers", str(tmp_path / "ledger.db")
    plan.add_capture(CUSTOMERS[0], 2500, Fault(fault, "provider"))
    await run_plan(plan, new_cluster(), folder, books, mistakes={right: wrong}, worker_count=2)
    assert amounts in list_wrong_amounts(plan, folder, books)
