"""The director of the demo: starts the workers, hands out the messages, and causes the faults.

    * Handlers raise, are cancelled and get SIGTERM at the steps that `faults` schedules.
    * The leader of the cluster is killed (SIGKILL) at a random moment, and restarted.
    * One worker is stopped (SIGSTOP) between its charge and its ledger write, until another worker has booked the payment.

No wall clock decides anything, and every process that was started is ended by its id, also on Ctrl-C.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final
from urllib.parse import quote

import msgspec

import holdfast
from holdfast.errors import HoldfastError
from holdfast_coordinator.local_cluster import LocalClusterError
from holdfast_demo import link
from holdfast_demo.faults import BODY_STEPS, RECOVERY_STEPS, Fault, FaultSchedule, Step
from holdfast_demo.link import Outcome, Report
from holdfast_demo.message_queue import Delivery, MessageQueue
from holdfast_demo.message_store import Message, Order
from holdfast_demo.provider import TEST_CUSTOMERS
from holdfast_demo.scene import Frozen, NodeLine, Scene, WorkerLine
from holdfast_demo.worker_process import WorkerProcess

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from holdfast_coordinator.local_cluster import LocalCluster

TTL_SECONDS: Final = 3.0
"""The workers' lease: short enough to keep the demo quick, and longer than an election on a busy machine."""

VISIBILITY_SECONDS: Final = 4.5
"""The queue's visibility timeout; longer than the lease, so that a redelivered message finds its key free."""

WATCHED_TIMES: Final = 5
"""Factor on the lease and the visibility timeout with `--ui`, which leaves time to find the frozen worker."""

WATCHED_WORK_TIMES: Final = 8
"""Factor on the provider's latency with `--ui`, so that work is still running when the frozen worker resumes."""

RETRY_DELAY_SECONDS: Final = 0.3
"""How long a message waits after a failed delivery."""

LOOKUP_FAILURES_MAX: Final = 3
"""Failed provider lookups after which an order's messages are dead-lettered and the order stays in doubt."""

WORK_SECONDS: Final = 6.0
PROVIDER_SECONDS_MAX: Final = 0.15
"""The provider's latency: enough to watch the sample, and about `WORK_SECONDS` in total for a larger file."""

PROVIDER_GRACE_SECONDS: Final = 0.7
"""A provider call times out this long after its response was due."""

FREEZE_SHARE: Final = (0.05, 0.15)
"""A worker is frozen when this share of the payments is captured, at random in the range: early, as it takes a few seconds."""

KILL_SHARE: Final = (0.2, 0.55)
"""The leader is killed when this share of the messages is settled, at random in the range."""

LEADER_DOWN_SECONDS: Final = 3.0
OBSERVE_SECONDS: Final = 0.25
STATUS_TIMEOUT_SECONDS: Final = 1.0

STALL_SECONDS_MAX: Final = 60.0
"""Time without a settled message after which the demo fails instead of hanging."""

WORKER_DEATHS_MAX: Final = 10
"""Maximum unexpected worker exits before the demo stops restarting workers and fails."""


class DemoError(Exception):
    """An error that prevents the demo from continuing."""


def _first_of(faults: BaseExceptionGroup[Exception]) -> str:
    """Return the message of the first exception in a nested exception group."""
    first: BaseException = faults
    while isinstance(first, BaseExceptionGroup):
        first = first.exceptions[0]
    return str(first)


@dataclass(frozen=True)
class Plan:
    """The messages, options and random seed of a demo run."""

    messages: Sequence[Message]
    workers: int
    without_fence: bool
    seed: int
    is_watched: bool = False
    without_once: bool = False

    @property
    def times(self) -> int:
        """The factor by which leases and timeouts are stretched for `--ui`."""
        return WATCHED_TIMES if self.is_watched else 1

    @property
    def provider_seconds(self) -> float:
        """The simulated latency of the payment provider."""
        seconds = min(PROVIDER_SECONDS_MAX, WORK_SECONDS * self.workers / len(self.messages))
        return seconds * WATCHED_WORK_TIMES if self.is_watched else seconds


class Director:
    """The orchestrator of one demo run, which drives the workers, injects faults and records progress."""

    def __init__(
        self,
        plan: Plan,
        cluster: LocalCluster,
        books_path: Path,
        provider_url: str,
        on_change: Callable[[Scene], None],
    ) -> None:
        """Prepare a run on a ready cluster; `on_change` is called periodically to refresh the display."""
        self._plan = plan
        self._cluster = cluster
        self._books_path = books_path
        self._provider_url = provider_url
        self._changed = on_change
        self._queue = MessageQueue(
            plan.messages, visibility_seconds=VISIBILITY_SECONDS * plan.times
        )
        self._rng = random.Random(plan.seed)  # noqa: S311 - fault timing, not a secret  # nosec B311
        orders = {each.order for each in plan.messages if each.customer not in TEST_CUSTOMERS}
        counts = Counter(order.action for order in orders)
        steps = BODY_STEPS if plan.without_once else BODY_STEPS + RECOVERY_STEPS
        self._schedule = FaultSchedule(counts, steps, self._rng)
        self._freeze_at = int(self._rng.uniform(*FREEZE_SHARE) * counts["collect"])
        self._kill_at = int(self._rng.uniform(*KILL_SHARE) * len(plan.messages))
        self._workers: dict[str, WorkerProcess] = {}
        self._deliveries: dict[int, Delivery] = {}
        self._written: set[Order] = set()
        self._done: dict[str, set[Order]] = {"collect": set(), "refund": set()}
        self._lookup_failures: Counter[Order] = Counter()
        self._last_failure = "none"
        self._frozen_passed = asyncio.Event()
        self._queue_changed = asyncio.Event()
        self._ended = False
        self._last_progress = 0.0
        names = [f"w{number}" for number in range(1, plan.workers + 1)]
        self.scene = Scene(
            {name: NodeLine() for name in cluster.names},
            {name: WorkerLine() for name in names},
            len(plan.messages),
        )

    async def run(self) -> None:
        """Run until every message is settled and the leader kill and the worker freeze are over, or raise `DemoError`."""
        self._last_progress = self._now()
        failure = None
        try:
            async with asyncio.TaskGroup() as group:
                observer = group.create_task(self._observe())
                crew = [group.create_task(self._employ(name)) for name in self.scene.workers]
                leader = group.create_task(self._kill_and_restart_the_leader())
                await self._until(lambda: self._queue.is_done)
                await leader
                await self._until(
                    lambda: self.scene.frozen is None or self.scene.frozen.late_write is not None
                )
                self._ended = True
                self._signal()
                await asyncio.gather(*crew)
                observer.cancel()
        except* (DemoError, LocalClusterError) as faults:
            failure = _first_of(faults)
        finally:
            for worker in list(self._workers.values()):
                await worker.kill()
            self._changed(self.scene)
        if failure is not None:
            raise DemoError(failure)  # inside `except*`, Python 3.11.2 would wrap it in a group

    # -- the workers -----------------------------------------------------------------------------------------------------

    async def _employ(self, name: str) -> None:
        """Run one worker until the demo ends, restarting it and redelivering its messages if it dies."""
        while not self._ended:
            settings = link.WorkerSettings(
                worker=name,
                endpoints=self._cluster.endpoints,
                books=str(self._books_path),
                without_fence=self._plan.without_fence,
                ttl_seconds=TTL_SECONDS * self._plan.times,
                provider=self._provider_url,
                provider_timeout_seconds=self._plan.provider_seconds + PROVIDER_GRACE_SECONDS,
                without_once=self._plan.without_once,
            )
            worker = await WorkerProcess.start(settings, self._cluster.directory / f"{name}.log")
            self._workers[name] = worker
            try:
                async with asyncio.TaskGroup() as pair:
                    gate = pair.create_task(self._serve_gate(worker))
                    await self._serve(worker)
                    gate.cancel()
            except* link.LinkClosed:
                self._worker_ended(worker)
            await worker.finish()
            del self._workers[name]

    async def _serve(self, worker: WorkerProcess) -> None:
        """Hand messages to one worker until the queue has ended."""
        line = self.scene.workers[worker.name]
        line.state, line.doing = "starting", ""
        await worker.receive()
        while True:
            line.state, line.doing = "idle", ""
            delivery = await self._next_delivery(worker.name)
            if delivery is None:
                await worker.send({"end": True})
                return
            line.state = "working"
            line.doing = f"{delivery.message.action} {delivery.message.payment}"
            await worker.send({"delivery": delivery.number, "message": delivery.message})
            report = msgspec.convert(await worker.receive(), Report)
            self._note_late_write(worker.name, report)
            self._settle(worker.name, report)

    async def _next_delivery(self, name: str) -> Delivery | None:
        while not self._ended:
            now = self._now()
            delivery = self._queue.take(name, now)
            if delivery is not None:
                self._deliveries[delivery.number] = delivery
                self.scene.redelivered = self._queue.redelivered
                return delivery
            at = self._queue.next_change_at()
            changed = self._queue_changed
            try:
                await asyncio.wait_for(changed.wait(), None if at is None else max(0.0, at - now))
            except TimeoutError:
                continue  # a delayed or expired message is now ready
        return None

    def _settle(self, name: str, report: Report) -> None:
        """Acknowledge, dead-letter or requeue a delivery."""
        order = self._deliveries.pop(report.delivery).message.order
        scene, now = self.scene, self._now()
        scene.already_done += report.outcome is Outcome.ALREADY_DONE
        scene.conflicting += report.outcome is Outcome.MISMATCH
        if report.outcome is Outcome.LOOKUP_FAILED:
            self._lookup_failures[order] += 1
        if report.outcome in (Outcome.DONE, Outcome.ALREADY_DONE):
            if order in self._done[order.action]:
                scene.duplicates += 1
            else:
                self._done[order.action].add(order)
                scene.captured += 1
                scene.workers[name].captured += 1
            self._queue.ack(report.delivery, now)
        elif self._is_final(order, report.outcome):
            scene.rejected += self._queue.reject(report.delivery, now, report.detail)
        else:
            self._last_failure = report.detail
            self._queue.nack(report.delivery, now, RETRY_DELAY_SECONDS)
        if self._queue.settled > scene.settled:
            scene.settled, self._last_progress = self._queue.settled, now
        self._signal()

    def _is_final(self, order: Order, outcome: Outcome) -> bool:
        """Return whether it is useless to deliver a failed message again."""
        if outcome is Outcome.NOT_COLLECTED:
            collect = Order(order.payment, "collect")
            return collect not in self._done["collect"] and not self._queue.open_messages(collect)
        if outcome is Outcome.LOOKUP_FAILED:
            return self._lookup_failures[order] >= LOOKUP_FAILURES_MAX
        return outcome in (Outcome.DECLINED, Outcome.MISMATCH)

    def _worker_ended(self, worker: WorkerProcess) -> None:
        name = worker.name
        self.scene.workers[name].state = "dead"
        returned = self._queue.worker_gone(name, self._now())
        self._signal()
        if worker.terminated:
            return
        self.scene.workers_died += 1
        frozen = self.scene.frozen
        if frozen is not None and frozen.worker == name and frozen.late_write is None:
            frozen.late_write = "died"  # fails the stale-write check instead of hanging
        self.scene.tell(f"{name}: died; {returned} message(s) delivered again; started again")
        if self.scene.workers_died > WORKER_DEATHS_MAX:
            raise DemoError(f"the workers keep dying; the last was {name}: see {name}.log")

    # -- fault injection -------------------------------------------------------------------------------------------------

    async def _serve_gate(self, worker: WorkerProcess) -> None:
        """Decide at each step of a worker's handler whether it continues, fails or is frozen."""
        try:
            while True:
                waiting = await worker.next_at_gate()
                # None: the handler lost its lock and has reported, but its thread still reaches the gate.
                delivery = self._deliveries.get(waiting["delivery"])
                step = Step(waiting["step"])
                if delivery is None:
                    await worker.open_gate()
                elif step is Step.IN_WRITE:
                    await self._pass_write(worker, delivery)
                else:
                    self._note_step(worker.name, delivery, step)
                    await self._inject(worker, delivery, step)
        except link.LinkClosed:
            return  # the worker has ended, which the task that serves its link notices too

    async def _inject(self, worker: WorkerProcess, delivery: Delivery, step: Step) -> None:
        order, frozen = delivery.message.order, self.scene.frozen
        fault = None
        if frozen is None or frozen.delivery != delivery.number:  # the frozen worker must survive
            fault = self._schedule.take(order.action, step, len(self._done[order.action]))
        await worker.open_gate(fault)
        if fault is None:
            return
        if all(seen is not fault for _, seen in self.scene.faults):
            self.scene.tell(f"{worker.name}: first {fault}, {step} ({order})")
        self.scene.faults[step, fault] += 1
        if fault is Fault.SIGTERM:
            await worker.terminate()

    async def _pass_write(self, worker: WorkerProcess, delivery: Delivery) -> None:
        """Allow a ledger write, or freeze the worker if this is the write chosen for the freeze."""
        order = delivery.message.order
        if self.scene.frozen is None and order.action == "collect":
            self._written.add(order)
            if len(self._written) > self._freeze_at:
                await self._freeze(worker, delivery)
                return
        await worker.open_gate()

    async def _freeze(self, worker: WorkerProcess, delivery: Delivery) -> None:
        """Stop a worker until its lease has ended and another worker has booked its payment."""
        message = delivery.message
        worker.freeze()
        self.scene.frozen = Frozen(worker.name, delivery.number, message.order, message.lock_key)
        line = self.scene.workers[worker.name]
        line.state = "frozen"
        self.scene.tell(
            f"{worker.name}: FROZEN (SIGSTOP) after charging {message.payment}, before booking it"
        )
        if self._plan.is_watched:
            # The ledger reports a stale write under the first of the held keys in sorted order.
            key = message.order.key if self._plan.without_once else message.lock_key
            console = f"{self._cluster.url(self._cluster.names[0])}/ui/"
            self.scene.tell(f"see its lock: {console}#/lock/{quote(key, safe='')}")
        await self._frozen_passed.wait()
        await worker.open_gate()  # buffered in the socket until the worker resumes
        worker.wake()
        line.state = "working"
        self.scene.tell(f"{worker.name}: woken up (SIGCONT), in the middle of its write")

    def _note_step(self, name: str, delivery: Delivery, step: Step) -> None:
        order, frozen = delivery.message.order, self.scene.frozen
        if step in (Step.BEFORE_PROVIDER, Step.BEFORE_LOOKUP):
            self.scene.gaps.granted(self._now())
        if step is Step.AFTER_RECOVERY_WRITE:
            self.scene.recovered.add(order)
        if frozen is None or frozen.order != order or frozen.overtaken_by is not None:
            return
        if step in (Step.AFTER_WRITE, Step.AFTER_RECOVERY_WRITE):
            frozen.overtaken_by = name
            how = "charged it AGAIN" if step is Step.AFTER_WRITE else "found the charge"
            self.scene.tell(
                f"{name}: took {order.payment} over from {frozen.worker}, {how} and booked it"
            )
            self._frozen_passed.set()

    def _note_late_write(self, name: str, report: Report) -> None:
        if report.stale is not None:
            fence, highest = report.stale
            self.scene.stale_writes += 1
            self.scene.tell(
                f"{name}: late write refused as STALE: fence {fence}, but {highest} has been seen"
            )
        frozen = self.scene.frozen
        if frozen is None or frozen.delivery != report.delivery:
            return
        if report.booked:
            frozen.late_write = "captured"
            self.scene.tell(f"{name}: late write ACCEPTED: {frozen.order.payment} is booked twice")
        else:
            frozen.late_write = "stale" if report.stale else "failed"

    def _is_leader_to_be_killed(self) -> bool:
        """Return whether the leader kill is due; with `--ui` it waits for the frozen worker's late write."""
        frozen = self.scene.frozen
        is_written = frozen is not None and frozen.late_write is not None
        may_be_killed = is_written or self._queue.is_done or not self._plan.is_watched
        return self._queue.settled >= self._kill_at and may_be_killed

    async def _kill_and_restart_the_leader(self) -> None:
        await self._until(self._is_leader_to_be_killed)
        leader: str | None = None
        async with holdfast.connect(
            self._cluster.endpoints, timeout=STATUS_TIMEOUT_SECONDS
        ) as client:
            while leader is None:
                try:
                    leader = (await client.status()).leader
                except HoldfastError:
                    leader = None
                if leader is None:
                    await asyncio.sleep(OBSERVE_SECONDS)
        await self._cluster.kill(leader)
        self.scene.leader_killed = leader
        self.scene.nodes[leader] = NodeLine("killed")
        self.scene.tell(f"{leader}: KILLED (SIGKILL), the leader of the cluster")
        await asyncio.sleep(LEADER_DOWN_SECONDS)
        self.scene.nodes[leader] = NodeLine("starting")
        await self._cluster.start(leader)
        self.scene.leader_back = True
        self.scene.tell(f"{leader}: started again, and ready")

    # -- monitoring ------------------------------------------------------------------------------------------------------

    async def _observe(self) -> None:
        """Poll the status of all nodes, refresh the display, and fail if the demo stalls."""
        async with holdfast.connect(
            self._cluster.endpoints, timeout=STATUS_TIMEOUT_SECONDS
        ) as client:
            while True:
                answers = await client.statuses()
                for name in self._cluster.names:
                    self._see_node(name, answers.get(self._cluster.url(name)))
                frozen = self.scene.frozen
                key = frozen.lock_key if frozen is not None and frozen.late_write is None else None
                self.scene.gaps.work_is_there(self._queue.has_work_besides(key), self._now())
                self._changed(self.scene)
                if self._now() - self._last_progress > STALL_SECONDS_MAX:
                    raise DemoError(
                        f"no message was settled for {STALL_SECONDS_MAX:.0f} seconds; last failure: {self._last_failure}"
                    )
                await asyncio.sleep(OBSERVE_SECONDS)

    def _see_node(self, name: str, answer: holdfast.ClusterInfo | HoldfastError | None) -> None:
        line = self.scene.nodes[name]
        if isinstance(answer, holdfast.ClusterInfo):
            line.state = "leader" if answer.leader == name else "follower"
            line.term, line.applied_index = answer.term, answer.applied_index
        elif line.state not in ("killed", "starting"):
            line.state = "no answer"

    async def _until(self, condition: Callable[[], bool]) -> None:
        """Wait until `condition` holds, checking it after each change of the queue."""
        while not condition():
            await self._queue_changed.wait()

    def _signal(self) -> None:
        """Wake all tasks that wait for a change of the queue."""
        changed, self._queue_changed = self._queue_changed, asyncio.Event()
        changed.set()

    def _now(self) -> float:
        return asyncio.get_running_loop().time()
