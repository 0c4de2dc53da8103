"""The director of the demo: starts the workers, hands out the messages, and causes the faults.

    * Handlers raise, are cancelled and get SIGTERM at the steps that `faults` schedules.
    * The leader of the cluster is killed (SIGKILL) at a random moment, and restarted.
    * One worker is stopped (SIGSTOP) between its charge and its ledger write, until another worker has booked the payment.
    * Some messages never return after a crash, and webhooks are lost or repeated.

No decision depends on the wall clock. The director ends every process that it started, even after Ctrl-C.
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
from holdfast_demo.faults import (
    BODY_STEPS,
    RECOVERY_STEPS,
    Fault,
    FaultSchedule,
    LossSchedule,
    Step,
)
from holdfast_demo.follow_up import FollowUpScheduler
from holdfast_demo.injection import Position
from holdfast_demo.link import DeliveryOutcome, DeliveryReport
from holdfast_demo.messages.message_queue import (
    RETRY_DELAY_SECONDS,
    Delivery,
    MessageQueue,
    ReconcileJob,
)
from holdfast_demo.messages.message_store import Message, Order
from holdfast_demo.provider.provider_client import NoResponse, ProviderClient
from holdfast_demo.provider.provider_rules import FAILING_CUSTOMERS, TEST_CUSTOMERS, Webhook
from holdfast_demo.state import DemoState, FrozenWorker, NodeRow, WorkerRow
from holdfast_demo.worker_process import WorkerProcess

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from holdfast_coordinator.local_cluster import LocalCluster

TTL_SECONDS: Final = 3.0
"""The workers' lease: short enough to keep the demo quick, and longer than an election on a busy machine."""

VISIBILITY_SECONDS: Final = 4.5
"""The queue's visibility timeout; longer than the lease, so that a redelivered message finds its key free."""

UI_TIMEOUT_FACTOR: Final = 5
"""Factor on the lease and the visibility timeout with `--ui`, which leaves time to find the frozen worker."""

UI_LATENCY_FACTOR: Final = 8
"""Factor on the provider's latency with `--ui`, so that work is still running when the frozen worker resumes."""

LOOKUP_FAILURES_MAX: Final = 3
"""Failed provider lookups after which an order's messages are dead-lettered and the order is left to `reconcile`."""

WORK_SECONDS: Final = 6.0
PROVIDER_SECONDS_MAX: Final = 0.15
"""The provider's maximum latency. For a large file the latency is lower, so that all calls take about `WORK_SECONDS`."""

PROVIDER_GRACE_SECONDS: Final = 0.7
"""A provider call times out this long after its response was due."""

FREEZE_PROGRESS_RANGE: Final = (0.05, 0.15)
"""The range from which to draw the share of charges booked before a worker is frozen. It is low, because a freeze takes seconds."""

LEADER_KILL_PROGRESS_RANGE: Final = (0.2, 0.55)
"""The range from which to draw the share of messages that are acknowledged before the leader is killed."""

LEADER_DOWN_SECONDS: Final = 3.0
POLL_INTERVAL_SECONDS: Final = 0.25
STATUS_TIMEOUT_SECONDS: Final = 1.0

STALL_SECONDS_MAX: Final = 60.0
"""Time without an acknowledged message after which the demo fails instead of hanging."""

FOLLOW_UP_SECONDS_MAX: Final = 45.0
"""How long the demo waits for progress after the last message. Keys that are then in doubt or pending fail the run."""

WORKER_DEATHS_MAX: Final = 10
"""Maximum unexpected worker exits before the demo stops restarting workers and fails."""


class DemoError(Exception):
    """An error that prevents the demo from continuing."""


def _first_error_message(faults: BaseExceptionGroup[Exception]) -> str:
    """Return the message of the first exception in a nested exception group."""
    first: BaseException = faults
    while isinstance(first, BaseExceptionGroup):
        first = first.exceptions[0]
    return str(first)


@dataclass(frozen=True)
class DemoPlan:
    """The messages, options and random seed of a demo run."""

    messages: Sequence[Message]
    workers: int
    without_fence: bool
    seed: int
    has_ui: bool = False
    without_once: bool = False
    without_reconciler: bool = False

    @property
    def is_control(self) -> bool:
        """Whether a safeguard is switched off, so that the run is expected to fail."""
        return self.without_once or self.without_fence or self.without_reconciler

    @property
    def has_reconciler(self) -> bool:
        """Whether the workers run `reconcile`."""
        return not (self.without_once or self.without_reconciler)

    @property
    def timeout_factor(self) -> int:
        """The factor by which leases and timeouts are stretched for `--ui`."""
        return UI_TIMEOUT_FACTOR if self.has_ui else 1

    @property
    def provider_seconds(self) -> float:
        """The simulated latency of the payment provider."""
        seconds = min(PROVIDER_SECONDS_MAX, WORK_SECONDS * self.workers / len(self.messages))
        return seconds * UI_LATENCY_FACTOR if self.has_ui else seconds


class DemoDirector:
    """The orchestrator of one demo run, which drives the workers, injects faults and records progress."""

    def __init__(
        self,
        plan: DemoPlan,
        cluster: LocalCluster,
        books_path: Path,
        provider_url: str,
        on_change: Callable[[DemoState], None],
    ) -> None:
        """Prepare a run on a ready cluster; `on_change` is called periodically to refresh the display."""
        self._plan = plan
        self._cluster = cluster
        self._books_path = books_path
        self._provider_url = provider_url
        self._on_change = on_change
        self._queue = MessageQueue(
            plan.messages, visibility_seconds=VISIBILITY_SECONDS * plan.timeout_factor
        )
        self._rng = random.Random(plan.seed)  # noqa: S311 - fault timing, not a secret  # nosec B311
        orders = {each.order for each in plan.messages if each.customer not in TEST_CUSTOMERS}
        counts = Counter(order.action for order in orders)
        steps = BODY_STEPS if plan.without_once else BODY_STEPS + RECOVERY_STEPS
        self._schedule = FaultSchedule(counts, steps, self._rng)
        self._freeze_at = int(self._rng.uniform(*FREEZE_PROGRESS_RANGE) * counts["collect"])
        self._kill_at = int(self._rng.uniform(*LEADER_KILL_PROGRESS_RANGE) * len(plan.messages))
        self._losses = LossSchedule(() if plan.without_once else orders, self._rng)
        self._collectable = {
            each.payment
            for each in plan.messages
            if each.action == "collect" and each.customer not in FAILING_CUSTOMERS
        }
        self._waiting_refunds: set[Order] = set()
        self._workers: dict[str, WorkerProcess] = {}
        self._deliveries: dict[str, Delivery] = {}
        """The delivery that each worker is processing, even if the queue has since redelivered its message to another worker."""
        self._written: set[Order] = set()
        self._done: dict[str, set[Order]] = {"collect": set(), "refund": set()}
        self._lookup_failures: Counter[Order] = Counter()
        self._last_failure = "none"
        self._frozen_overtaken = asyncio.Event()
        self._queue_changed = asyncio.Event()
        self._ended = False
        self._last_progress = 0.0
        names = [f"w{number}" for number in range(1, plan.workers + 1)]
        self.state = DemoState(
            {name: NodeRow() for name in cluster.names},
            {name: WorkerRow() for name in names},
            len(plan.messages),
        )
        self._follow_ups = FollowUpScheduler(
            self._queue, self._deliveries.values(), self._losses, self.state.webhooks
        )

    async def run(self) -> None:
        """Run the demo until all payments are finished and the injected faults are over, or raise `DemoError`."""
        self._last_progress = self._now()
        if self._plan.has_reconciler:
            self._follow_ups.start_reconciler(self._plan.timeout_factor)
        failure = None
        try:
            async with asyncio.TaskGroup() as group:
                observer = group.create_task(self._monitor_cluster())
                worker_tasks = [
                    group.create_task(self._supervise_worker(name)) for name in self.state.workers
                ]
                leader = group.create_task(self._kill_and_restart_the_leader())
                await self._relay_webhooks_until_finished()
                self._last_progress = self._now()
                await leader
                await self._wait_until(
                    lambda: self.state.frozen is None or self.state.frozen.late_write is not None
                )
                self._ended = True
                self._notify_queue_changed()
                await asyncio.gather(*worker_tasks)
                observer.cancel()
        except* (DemoError, LocalClusterError, NoResponse) as faults:
            failure = _first_error_message(faults)
        finally:
            for worker in list(self._workers.values()):
                await worker.kill()
            self._on_change(self.state)
        if failure is not None:
            raise DemoError(failure)

    async def _relay_webhooks_until_finished(self) -> None:
        provider = ProviderClient(self._provider_url)
        async with self._create_status_client() as client:
            while not await self._follow_ups.relay_webhooks(provider, client):
                if self._queue.has_webhooks:
                    self._notify_queue_changed()
                idle_seconds = self._now() - self._last_progress
                if self._queue.is_done and idle_seconds > FOLLOW_UP_SECONDS_MAX:
                    return

    # -- the workers -----------------------------------------------------------------------------------------------------

    async def _supervise_worker(self, name: str) -> None:
        """Run one worker until the demo ends, restarting it and redelivering its messages if it dies."""
        while not self._ended:
            settings = link.WorkerSettings(
                worker=name,
                endpoints=self._cluster.endpoints,
                books=str(self._books_path),
                without_fence=self._plan.without_fence,
                ttl_seconds=TTL_SECONDS * self._plan.timeout_factor,
                provider=self._provider_url,
                provider_timeout_seconds=self._plan.provider_seconds + PROVIDER_GRACE_SECONDS,
                without_once=self._plan.without_once,
            )
            worker = await WorkerProcess.start(settings, self._cluster.directory / f"{name}.log")
            self._workers[name] = worker
            try:
                async with asyncio.TaskGroup() as pair:
                    gate = pair.create_task(self._answer_worker_fault_requests(worker))
                    await self._deliver_messages(worker)
                    gate.cancel()
            except* link.LinkClosed:
                self._handle_worker_exit(worker)
            await worker.wait_or_kill()
            del self._workers[name]

    async def _deliver_messages(self, worker: WorkerProcess) -> None:
        """Hand messages to one worker until the queue has ended."""
        line = self.state.workers[worker.name]
        line.state, line.activity = "starting", ""
        await worker.receive()
        while True:
            line.state, line.activity = "idle", ""
            delivery = await self._wait_for_next_delivery(worker.name)
            if delivery is None:
                await worker.send({"end": True})
                return
            task = delivery.message
            field = link.TASK_FIELDS[type(task)]
            line.state = "working"
            line.activity = f"{task.action} {task.payment}" if isinstance(task, Message) else field
            await worker.send({"delivery": delivery.number, field: task})
            report = msgspec.convert(await worker.receive(), DeliveryReport)
            del self._deliveries[worker.name]
            self._record_late_write(worker.name, report)
            if isinstance(task, Message):
                self._ack_reject_or_requeue(worker.name, task.order, report)
            elif self._follow_ups.ack_or_repeat(task, report, self._now()):
                self._last_progress = self._now()
            self._record_queue_change()

    async def _wait_for_next_delivery(self, name: str) -> Delivery | None:
        while not self._ended:
            now = self._now()
            delivery = self._queue.take_next_delivery(name, now)
            if delivery is not None and self._is_lost(delivery):
                self._queue.ack(delivery.number, now)
                self._record_queue_change()
                continue
            if delivery is not None:
                self._deliveries[name] = delivery
                self.state.redelivered = self._queue.redelivered
                return delivery
            at = self._queue.next_timer_expiry()
            changed = self._queue_changed
            try:
                await asyncio.wait_for(changed.wait(), None if at is None else max(0.0, at - now))
            except TimeoutError:
                continue  # a delayed or expired message is now ready
        return None

    def _is_lost(self, delivery: Delivery) -> bool:
        task = delivery.message
        return isinstance(task, Message) and (
            task.order in self.state.lost
            or self._losses.is_lost_duplicate(task.order, delivery.index)
        )

    def _ack_reject_or_requeue(self, name: str, order: Order, report: DeliveryReport) -> None:
        """Acknowledge, dead-letter or requeue the delivery of a message."""
        state, now = self.state, self._now()
        state.already_done += report.outcome is DeliveryOutcome.ALREADY_DONE
        state.conflicting += report.outcome is DeliveryOutcome.MISMATCH
        if report.outcome is DeliveryOutcome.LOOKUP_FAILED:
            self._lookup_failures[order] += 1
        self._waiting_refunds.discard(order)
        if report.outcome in (DeliveryOutcome.DONE, DeliveryOutcome.ALREADY_DONE):
            state.duplicates += not self._record_done(name, order)
            self._queue.ack(report.delivery, now)
        elif report.outcome is DeliveryOutcome.PENDING:
            self._queue.ack(report.delivery, now)
        elif self._is_permanent_failure(order, report.outcome):
            state.rejected += self._queue.dead_letter(report.delivery, now, report.detail)
        else:
            is_early = report.outcome is DeliveryOutcome.NOT_COLLECTED
            if is_early:
                self._waiting_refunds.add(order)
                state.early_refunds.add(order)
            self._last_failure = report.detail
            # At the front, many early refunds would keep their charges from ever being delivered.
            self._queue.requeue_with_delay(
                report.delivery, now, RETRY_DELAY_SECONDS, to_back=is_early
            )

    def _is_permanent_failure(self, order: Order, outcome: DeliveryOutcome) -> bool:
        """Return whether redelivering a failed message cannot succeed, so that the message should be dead-lettered."""
        if outcome is DeliveryOutcome.NOT_COLLECTED:
            collect = Order(order.payment, "collect")
            may_be_booked = (
                self._follow_ups.may_book_more
                or collect in self._done["collect"]
                or self._queue.count_unacknowledged(collect)
            )
            has_bounced = order.payment in self._follow_ups.bounced
            return has_bounced or order.payment not in self._collectable or not may_be_booked
        if outcome is DeliveryOutcome.LOOKUP_FAILED:
            return self._lookup_failures[order] >= LOOKUP_FAILURES_MAX
        return outcome in (DeliveryOutcome.DECLINED, DeliveryOutcome.MISMATCH)

    def _record_done(self, name: str, order: Order) -> bool:
        """Count `order` as completed by the worker `name`. Return False, and count nothing, if it was already completed."""
        if order in self._done[order.action]:
            return False
        self._done[order.action].add(order)
        self.state.captured += 1
        self.state.workers[name].captured += 1
        self._last_progress = self._now()
        return True

    def _record_queue_change(self) -> None:
        if self._queue.acknowledged > self.state.acknowledged:
            self.state.acknowledged, self._last_progress = self._queue.acknowledged, self._now()
        self._notify_queue_changed()

    def _handle_worker_exit(self, worker: WorkerProcess) -> None:
        name = worker.name
        self.state.workers[name].state = "dead"
        self._deliveries.pop(name, None)
        returned = self._queue.requeue_from_worker(name, self._now())
        self._record_queue_change()
        if worker.terminated:
            return
        self.state.workers_died += 1
        frozen = self.state.frozen
        if frozen is not None and frozen.worker == name and frozen.late_write is None:
            frozen.late_write = "died"  # fails the stale-write check instead of hanging
        self.state.log_event(f"{name}: died; {returned} message(s) delivered again; started again")
        if self.state.workers_died > WORKER_DEATHS_MAX:
            raise DemoError(f"the workers keep dying; the last was {name}: see {name}.log")

    # -- fault injection -------------------------------------------------------------------------------------------------

    async def _answer_worker_fault_requests(self, worker: WorkerProcess) -> None:
        """Decide at each step of a worker's handler whether it continues, fails or is frozen."""
        try:
            while True:
                waiting = await worker.receive_step()
                number, order = msgspec.convert(waiting["position"], Position)
                delivery, step = self._deliveries.get(worker.name), Step(waiting["step"])
                if delivery is None or delivery.number != number:
                    # The handler lost its lock and has reported, but its thread still reaches the gate.
                    await worker.continue_or_inject_fault()
                elif isinstance(delivery.message, Message) and order in self._losses.crash_steps:
                    await self._crash_and_lose_message(worker, delivery, order, step)
                elif step is Step.IN_WRITE:
                    await self._allow_or_freeze_write(worker, delivery, order)
                else:
                    self._record_handler_step(worker.name, delivery, order, step)
                    await self._inject_due_fault(worker, delivery, order, step)
        except link.LinkClosed:
            return  # the worker has ended, which the task that serves its link notices too

    async def _crash_and_lose_message(
        self, worker: WorkerProcess, delivery: Delivery, order: Order, step: Step
    ) -> None:
        """Simulate a lost message: acknowledge `delivery` before the provider call, then crash its handler at the planned step."""
        crash_step = self._losses.crash_steps[order]
        if step is Step.BEFORE_PROVIDER:
            if not self.state.lost:
                self.state.log_event(f"{worker.name}: first LOST message, {crash_step} ({order})")
            self.state.lost[order] = crash_step
            self._queue.ack(delivery.number, self._now())
        self._record_handler_step(worker.name, delivery, order, step)
        await worker.continue_or_inject_fault(Fault.EXCEPTION if step is crash_step else None)

    async def _inject_due_fault(
        self, worker: WorkerProcess, delivery: Delivery, order: Order, step: Step
    ) -> None:
        frozen = self.state.frozen
        fault = None
        if frozen is None or frozen.delivery != delivery.number:  # the frozen worker must survive
            fault = self._schedule.take_due_fault(order.action, step, len(self._done[order.action]))
        await worker.continue_or_inject_fault(fault)
        if fault is None:
            return
        if all(seen is not fault for _, seen in self.state.faults):
            self.state.log_event(f"{worker.name}: first {fault}, {step} ({order})")
        self.state.faults[step, fault] += 1
        if fault is Fault.SIGTERM:
            await worker.terminate()

    async def _allow_or_freeze_write(
        self, worker: WorkerProcess, delivery: Delivery, order: Order
    ) -> None:
        """Allow a ledger write, or freeze the worker if this is the write chosen for the freeze."""
        if self.state.frozen is None and order.action == "collect":
            self._written.add(order)
            if len(self._written) > self._freeze_at:
                await self._freeze_worker_past_lease(worker, delivery, order)
                return
        await worker.continue_or_inject_fault()

    async def _freeze_worker_past_lease(
        self, worker: WorkerProcess, delivery: Delivery, order: Order
    ) -> None:
        """Stop a worker until its lease has ended and another worker has booked its payment."""
        worker.freeze()
        message = next(each for each in self._plan.messages if each.payment == order.payment)
        self.state.frozen = FrozenWorker(worker.name, delivery.number, order, message.lock_key)
        line = self.state.workers[worker.name]
        line.state = "frozen"
        self.state.log_event(
            f"{worker.name}: FROZEN (SIGSTOP) after charging {message.payment}, before booking it"
        )
        if self._plan.has_ui:
            # The ledger reports a stale write under the first of the held keys in sorted order.
            key = order.key if self._plan.without_once else message.lock_key
            console = f"{self._cluster.url(self._cluster.names[0])}/ui/"
            self.state.log_event(f"see its lock: {console}#/lock/{quote(key, safe='')}")
        await self._frozen_overtaken.wait()
        await worker.continue_or_inject_fault()  # buffered in the socket until the worker resumes
        worker.unfreeze()
        line.state = "working"
        self.state.log_event(f"{worker.name}: woken up (SIGCONT), in the middle of its write")

    def _record_handler_step(self, name: str, delivery: Delivery, order: Order, step: Step) -> None:
        frozen, task = self.state.frozen, delivery.message
        if step in (Step.BEFORE_PROVIDER, Step.BEFORE_LOOKUP):
            self.state.gaps.record_grant(self._now())
        if step is Step.AFTER_RECOVERY_WRITE:
            self.state.recovered.add(order)
        is_booked = step in (Step.AFTER_WRITE, Step.AFTER_RECOVERY_WRITE)
        if is_booked and not isinstance(task, Message) and self._record_done(name, order):
            self.state.booked_by_webhook += isinstance(task, Webhook)
            self.state.booked_by_reconcile += isinstance(task, ReconcileJob)
        if frozen is None or frozen.order != order or frozen.overtaken_by is not None:
            return
        if is_booked:
            frozen.overtaken_by = name
            how = "charged it AGAIN" if step is Step.AFTER_WRITE else "found the charge"
            self.state.log_event(
                f"{name}: took {order.payment} over from {frozen.worker}, {how} and booked it"
            )
            self._frozen_overtaken.set()

    def _record_late_write(self, name: str, report: DeliveryReport) -> None:
        if report.stale is not None:
            fence, highest = report.stale
            self.state.stale_writes += 1
            self.state.log_event(
                f"{name}: late write refused as STALE: fence {fence}, but {highest} has been seen"
            )
        frozen = self.state.frozen
        if frozen is None or frozen.delivery != report.delivery:
            return
        if report.booked and not report.stale:  # a pass of `reconcile` may book other orders too
            frozen.late_write = "captured"
            self.state.log_event(
                f"{name}: late write ACCEPTED: {frozen.order.payment} is booked twice"
            )
        else:
            frozen.late_write = "stale" if report.stale else "failed"

    def _is_leader_kill_due(self) -> bool:
        """Return whether it is time to kill the leader. With `--ui`, the demo first shows the suspended worker's stale write."""
        frozen = self.state.frozen
        is_written = frozen is not None and frozen.late_write is not None
        may_be_killed = is_written or self._queue.is_done or not self._plan.has_ui
        return self._queue.acknowledged >= self._kill_at and may_be_killed

    async def _kill_and_restart_the_leader(self) -> None:
        await self._wait_until(self._is_leader_kill_due)
        leader: str | None = None
        async with self._create_status_client() as client:
            while leader is None:
                try:
                    leader = (await client.status()).leader
                except HoldfastError:
                    leader = None
                if leader is None:
                    await asyncio.sleep(POLL_INTERVAL_SECONDS)
        await self._cluster.kill(leader)
        self.state.leader_killed = leader
        self.state.nodes[leader] = NodeRow("killed")
        self.state.log_event(f"{leader}: KILLED (SIGKILL), the leader of the cluster")
        await asyncio.sleep(LEADER_DOWN_SECONDS)
        self.state.nodes[leader] = NodeRow("starting")
        await self._cluster.start(leader)
        self.state.leader_back = True
        self.state.log_event(f"{leader}: started again, and ready")

    # -- monitoring ------------------------------------------------------------------------------------------------------

    async def _monitor_cluster(self) -> None:
        """Poll the status of all nodes, refresh the display, and fail if the demo stalls."""
        async with self._create_status_client() as client:
            while True:
                statuses = await client.statuses()
                for name in self._cluster.names:
                    self._update_node_status(name, statuses.get(self._cluster.url(name)))
                frozen = self.state.frozen
                key = frozen.lock_key if frozen is not None and frozen.late_write is None else None
                waiting = sum(map(self._queue.count_unacknowledged, self._waiting_refunds))
                needs_grant = self.state.acknowledged + waiting < self.state.messages
                is_pending = needs_grant and self._queue.has_other_lock_keys(key)
                self.state.gaps.set_work_pending(is_pending, self._now())
                self._on_change(self.state)
                if self._now() - self._last_progress > STALL_SECONDS_MAX:
                    raise DemoError(
                        f"no message was settled for {STALL_SECONDS_MAX:.0f} seconds; last failure: {self._last_failure}"
                    )
                await asyncio.sleep(POLL_INTERVAL_SECONDS)

    def _update_node_status(
        self, name: str, status: holdfast.ClusterInfo | HoldfastError | None
    ) -> None:
        line = self.state.nodes[name]
        if isinstance(status, holdfast.ClusterInfo):
            line.state = "leader" if status.leader == name else "follower"
            line.term, line.applied_index = status.term, status.applied_index
        elif line.state not in ("killed", "starting"):
            line.state = "no answer"

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait until `condition` holds, checking it after each change of the queue."""
        while not condition():
            await self._queue_changed.wait()

    def _notify_queue_changed(self) -> None:
        """Wake all tasks that wait for a change of the queue."""
        changed, self._queue_changed = self._queue_changed, asyncio.Event()
        changed.set()

    def _create_status_client(self) -> holdfast.AsyncClient:
        return holdfast.connect(self._cluster.endpoints, timeout=STATUS_TIMEOUT_SECONDS)

    def _now(self) -> float:
        return asyncio.get_running_loop().time()
