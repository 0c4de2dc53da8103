"""The steps from which events are made: a worker's call, a rival for its key, and an operator."""

import contextlib

from kit.waiting import until

from .checks import check, check_in_doubt, check_key_is_free, is_free
from .shop import JOB_KEY, WAIT

SETTLE_SECONDS = 20
"""How long the client's background work may take after a call. Only a failing test waits this long."""


async def settle(probe, accept):
    """Return the first result of `probe` that is accepted, or else a result after `SETTLE_SECONDS`, for a check to refuse."""
    try:
        return await until(probe, accept, seconds_max=SETTLE_SECONDS)
    except TimeoutError:
        return await probe()


class Scene:
    """Directs the calls of one worker, and remembers what they must have caused.

    Attributes:
        operator: The test's own client, which also plays the rival.
        store: Where the worker keeps its locks.
    """

    def __init__(self, usage, worker, operator, store, key):
        self.usage = usage
        self.worker = worker
        self.operator = operator
        self.store = store
        self._key = key
        self._job = 0
        self._keys_in_doubt = []

    @contextlib.asynccontextmanager
    async def waiting_call(self):
        """Start a call that waits for the key, which a rival holds during the block."""
        async with self.rival():
            self.start_call()
            if self.usage.takes_lock:
                await until(self._read_lock, lambda lock: lock.queue_length == 1)
            else:
                await self.expect_step("follows")
            yield

    def rival(self):
        return self.operator.lock(self._key, wait=WAIT)

    def start_call(self):
        self._job += 1
        self.worker.send("call", self._job)

    async def start_working_call(self):
        self.start_call()
        await self.expect_step("begin")

    async def force_release(self):
        await self.operator.force_release(self._key, reason="seems hung", operator="on-call")

    async def expect_step(self, step):
        """Wait until the program notes `step`, which it must do before its call ends."""
        worker = self.worker
        await worker.read_until(lambda: step in worker.steps or worker.outcomes, f"noting {step}")
        check(step in worker.steps, f"the call ended with {worker.outcomes} before noting {step}")

    async def expect_outcome(self, expected, *, has_worked, is_lost=False):
        """Wait for the end of the call. Check its outcome, and that its work and its `on_lost` have each run once or never."""
        worker = self.worker
        await worker.read_until(lambda: worker.outcomes, "ending its call")
        outcome = worker.outcomes.pop()
        problem = f"the call ended with {outcome!r} instead of {expected!r}"
        check(outcome == expected, problem, "\n".join(worker.heard))
        runs = worker.steps.count("begin")
        check(runs == int(has_worked), f"the work began {runs} times")
        calls_on_lost = is_lost and self.usage.has_on_lost
        if calls_on_lost:  # a callback may run after the call has ended
            await worker.read_until(lambda: "lost" in worker.steps, "calling on_lost with is_lost")
        losses = worker.steps.count("lost")
        check(losses == int(calls_on_lost), f"on_lost was called {losses} times")
        worker.steps.clear()

    def expect_doubt(self):
        """Note that the current job was interrupted after its work had begun."""
        if self.usage.keeps_records:
            self._keys_in_doubt.append(JOB_KEY.format(key=self._key, job=self._job))

    async def expect_no_waiter(self):
        lock = await settle(self._read_lock, lambda lock: lock.queue_length == 0)
        check(lock.queue_length == 0, "a request still waits although the call has ended", lock)

    async def check_key(self):
        check_key_is_free(await settle(self._read_lock, is_free))

    async def check_records(self):
        if self.usage.keeps_records:
            closures = [each async for each in self.operator.all_closures(self._key)]
            check_in_doubt(closures, self._keys_in_doubt)

    async def _read_lock(self):
        return await self.operator.read_lock(self._key)
