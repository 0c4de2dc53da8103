"""What every program works with: its clients, its keys and its simulated work."""

import asyncio
import contextlib
import contextvars
from concurrent.futures import Future

import holdfast
from kit.waiting import WITHIN_SECONDS

WAIT = 600
"""Seconds for leases, requests and waits, which no load on the machine exceeds."""

PAYMENT = {"find": lambda key, job=None: None, "book": lambda *_, **__: None, "resend_for": 3600}
PAID = holdfast.Paid("ch_1")
JOB_KEY = "{key}/jobs/{job}"
"""The key template of a `once` or `payment` that also locks the shop's key."""

CURRENT_GRANT = contextvars.ContextVar("grant")
"""Where a worker keeps its latest grant, for its log lines."""


class Shop:
    """The clients, the lock key and the simulated work that one test program uses.

    Attributes:
        stack: What the test closes at its end. The test closes the clients itself.
        wait: The `wait` of the programs that wait for the key.
        job: The number of the current piece of work. Calls with the same number are duplicates.
        may_end: The work pauses until this future has a result.
        steps: What the program has noted.
    """

    def __init__(self, address, order, *, key_kind="f-string", wait=WAIT, timeout=WAIT):
        self.hf = holdfast.connect_sync(address, ttl=WAIT, timeout=timeout)
        self.client = holdfast.connect(address, ttl=WAIT, timeout=timeout)
        self.stack = contextlib.ExitStack()
        self.wait = wait
        self.job = 0
        self.may_end = Future()
        self.steps = []
        self._order = order
        self._key_kind = key_kind
        self._literal = format_key(order)

    def key(self):
        """Return the key: always one object, like a literal, or a new one for each call, like an f-string."""
        return self._literal if self._key_kind == "literal" else format_key(self._order)

    def note(self, step):
        self.steps.append(step)

    def note_loss(self, grant):
        self.note("lost" if grant.is_lost else "on_lost without is_lost")

    def work(self):
        self.note("begin")
        self.may_end.result(WITHIN_SECONDS)
        self.note("end")
        return True

    async def work_async(self):
        self.note("begin")
        await asyncio.wrap_future(self.may_end)
        self.note("end")
        return True


def format_key(order):
    return f"orders/{order}"
