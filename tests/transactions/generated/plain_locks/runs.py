"""Runs one program under a deterministic schedule, and checks the keys and the balances after every turn.

One worker has a turn at a time. The next turn begins when each worker has paused, has ended, or waits in the store's queue.
The store's time is virtual, and passes only for a loss, for a release in the background, and when every worker waits.

The database never makes a worker wait, because the schedule does: a write gets no turn while another transaction has changed its
row. The balance has been read by then, so that update is lost just as it is behind the database's own row lock.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import itertools
import random
import threading

import holdfast
from holdfast.testing import Cluster
from kit.waiting import WITHIN_SECONDS, block_until

from ..databases import run_without_loop
from .model import Ledger
from .programs import LONG_WAIT_SECONDS
from .workers import TTL_SECONDS, Worker

WORKERS_MAX = 3
SOON_SECONDS = 1
"""The time within which a release in the background arrives."""
IDLE_STEP_SECONDS = 10
IDLE_SECONDS_MAX = LONG_WAIT_SECONDS + IDLE_STEP_SECONDS


class Abandoned(BaseException):
    """Ends the workers of a run that cannot go on."""


class Runner:
    """The threads or the event loop of the workers. They outlast a program, as those of a web server outlast a request."""

    def __init__(self, bank, stack):
        self.bank = bank
        if bank.is_async:
            self._loop = stack.enter_context(_run_loop())
        else:
            pools = [concurrent.futures.ThreadPoolExecutor(1) for _ in range(WORKERS_MAX)]
            self._pools = [stack.enter_context(each) for each in pools]
        stack.callback(self._disconnect)

    def start(self, number, coroutine):
        """Run `coroutine` where the worker `number` runs, and return its future."""
        if self.bank.is_async:
            return asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        return self._pools[number].submit(run_without_loop, coroutine)

    def _disconnect(self):
        for number in range(WORKERS_MAX):
            self.start(number, self.bank.disconnect()).result(WITHIN_SECONDS)

    def run(self, program, **lock_options):
        run = Run(self, program, lock_options)
        run.execute()
        return run


@contextlib.contextmanager
def _run_loop():
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    try:
        yield loop
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


class Run:
    """One run of `program`, whose locks all get `lock_options`."""

    def __init__(self, runner, program, lock_options):
        self._runner, self.bank = runner, runner.bank
        self.program, self.lock_options = program, lock_options
        self.cluster, self.ledger = Cluster(), Ledger()
        self.trace = []
        self.violations = {}
        """The first violation of each property."""
        self.reached = set()
        """The states of interest that the run has been in."""
        self._workers, self._clients = [], []
        self._changed = threading.Condition()
        self._chance = random.Random(program.schedule or 0)  # noqa: S311 - a test
        self._turns = itertools.count()
        self._turns_before_loss = program.loss.turns if program.loss else -1
        self._is_abandoned = False

    # -- for the workers

    def announce(self, worker, **attributes):
        if self._is_abandoned and "turn" in attributes:
            raise Abandoned
        with self._changed:
            vars(worker).update(attributes)
            self._changed.notify()

    def reach(self, state, is_reached=True):
        if is_reached:
            self.reached.add(state)

    def violate(self, name, detail):
        if name not in self.violations:
            self.violations[name] = detail
            self.trace.append(f"VIOLATION, {name}: {detail}")

    def is_row_locked(self, worker, account):
        return any(account in each.model.written_rows for each in self._list_others(worker))

    def _list_others(self, worker):
        return [each for each in self._workers if each is not worker]

    # -- the schedule

    def execute(self):
        self.bank.reset()
        futures = []
        try:
            for number, requests in enumerate(self.program.workers):
                if not (self._clients and self.program.shares_client):
                    self._clients.append(self._connect())
                self._workers.append(Worker(number, self, self._clients[-1]))
                futures.append(self._runner.start(number, self._workers[-1].serve(requests)))
            self._give_turns()
        finally:
            self._close()
            for each in futures:
                with contextlib.suppress(Abandoned):
                    each.result(WITHIN_SECONDS)

    def _connect(self):
        if not self.bank.is_async:
            return self.cluster.connect_sync(ttl=TTL_SECONDS)

        async def connect():
            return self.cluster.connect(ttl=TTL_SECONDS)

        return self._runner.start(0, connect()).result(WITHIN_SECONDS)

    def _close(self):
        self._is_abandoned = True
        for each in self._workers:
            if each.turn:
                each.turn.set_exception(Abandoned())
        for each in self._clients if self.bank.is_async else ():
            self._runner.start(0, each.aclose()).result(WITHIN_SECONDS)
        self.cluster.close()

    def _give_turns(self):
        self._settle()
        while not all(each.has_ended for each in self._workers):
            worker = self._choose_worker()
            if worker is None:
                self.violate("endless wait", f"the keys {sorted(self.cluster.held())} stay held")
                return
            self._lose_key_if_due(worker)
            events = len(self.trace)
            turn, worker.turn = worker.turn, None
            turn.set_result(None)
            self._wait_for_running_workers()
            if len(self.trace) > events:
                self._settle()
                self._check_keys()
                self._check_balances()

    def _choose_worker(self):
        """Return a worker that can go on, if necessary after some time, or None."""
        for _ in range(0, IDLE_SECONDS_MAX, IDLE_STEP_SECONDS):
            paused = [each for each in self._workers if each.turn]
            ready = [each for each in paused if not self.is_row_locked(each, each.wanted_row)]
            if choices := ready or paused:  # if none is ready, the wait for a row times out
                if self.program.schedule is None:
                    return choices[next(self._turns) % len(choices)]
                return self._chance.choice(choices)
            self._advance(IDLE_STEP_SECONDS)
            self._check_keys()
        return None

    def _wait_for_running_workers(self):
        def is_at_rest():
            return all(each.turn or each.has_ended or each.is_acquiring for each in self._workers)

        with self._changed:
            assert self._changed.wait_for(is_at_rest, WITHIN_SECONDS), self.trace

    def _settle(self):
        """Return when no worker runs, and no message is on its way."""

        def is_settled():
            self._wait_for_running_workers()
            waiting = [each for each in self._workers if each.is_acquiring]
            self.cluster.advance_sync(0)
            queued = self.cluster._node.query_table(lambda machine: len(machine.state.waiters))
            resting = [each for each in self._workers if each.turn or each.has_ended]
            return queued == len(waiting) and len(resting) + queued == len(self._workers)

        block_until(is_settled)

    def _advance(self, seconds):
        self.cluster.advance_sync(seconds)
        self._settle()

    def _lose_key_if_due(self, worker):
        if self.program.loss is None or self.program.loss.worker != worker.number:
            return
        held = self.cluster.held()
        required = worker.model.find_required_keys()
        keys = sorted(key for key, is_exclusive in required.items() if is_exclusive and key in held)
        if self.program.loss.is_after_block:
            keys = [each for each in keys if not worker.model.find_lock(each)]
        if not keys or worker.refusal:
            return
        self._turns_before_loss -= 1
        if self._turns_before_loss != -1:
            return
        key = self._chance.choice(keys)
        self.trace.append(f"worker {worker.number} loses {key}")
        self.reach("loss in the block" if worker.model.find_lock(key) else "loss after the block")
        worker.model.lose({each for each, token in held.items() if token == held[key]})
        self.cluster.connect_sync().force_release(key, reason="a test", operator="the schedule")
        self._settle()
        self._advance(TTL_SECONDS / 2)  # a renewal tells the client
        self._check_keys()

    # -- the properties

    def _check_keys(self):
        if self._list_needless_keys():
            self._advance(SOON_SECONDS)
        if needless := self._list_needless_keys():
            self.violate("needless hold", f"{needless} is held for nobody")
        held = self.cluster.held()
        for worker in self._workers:
            self._check_exclusion(worker, held)
            if worker.wanted:
                self._check_obstacle(worker)

    def _list_needless_keys(self):
        allowed = set().union(*(each.model.find_allowed_keys() for each in self._workers))
        return sorted(self.cluster.held().keys() - allowed)

    def _check_exclusion(self, worker, held):
        for key, is_exclusive in worker.model.find_required_keys().items():
            rivals = [each.model.find_required_keys() for each in self._list_others(worker)]
            if key not in held or (is_exclusive and any(key in each for each in rivals)):
                self.violate(
                    "exclusion", f"worker {worker.number} needs {key}, and does not have it"
                )

    def _check_obstacle(self, worker):
        """Check that another worker is the cause of a wait or a refusal. A reader may also be in its own way."""
        lock, others = worker.wanted, self._list_others(worker)
        if worker.refusal and worker.is_refusal_judged:
            return
        worker.is_refusal_judged = bool(worker.refusal)
        taken = {key for each in others for key in each.model.find_allowed_keys()}
        taken |= {key for each in others if each.wanted for key in each.wanted.keys}
        is_upgrade = not lock.is_reader and worker.model.may_read_already(lock.keys)
        if taken.isdisjoint(lock.keys) and not is_upgrade:
            self.violate(
                "own obstacle",
                f"worker {worker.number} does not get {lock.keys}: {worker.refusal!r}",
            )
        self.reach("reader in its own way", is_upgrade and taken.isdisjoint(lock.keys))
        kept = {
            key for each in others for use in each.model.list_kept_uses() for key in use.lock.keys
        }
        self.reach("wait for a kept key", not worker.refusal and not kept.isdisjoint(lock.keys))
        is_deadlock = isinstance(worker.refusal, holdfast.Deadlock) and not is_upgrade
        if is_deadlock and not kept.isdisjoint(lock.keys):
            self.reach(
                "deadlock detected" if worker.refusal.cycle else "deadlock ended by the limit"
            )

    def _check_balances(self):
        for account, balance in self.bank.read_balances().items():
            if not self.ledger.is_right(account, balance):
                self.violate(
                    "lost update",
                    f"{account} is {balance}, which is not the sum of its committed changes",
                )
