"""A worker that a test controls, and that runs on whichever Holdfast is in PYTHONPATH. It uses only the public API.

Each line of its input is a JSON array with the name of a method of `Worker` and its arguments. It prints each result as JSON.
"""

from __future__ import annotations

import asyncio
import dataclasses
import json
import sys
from decimal import Decimal
from pathlib import Path

import holdfast

PATIENCE_SECONDS = 120.0
PERMITS = 2


@dataclasses.dataclass
class Receipt:
    worker: str
    amount: Decimal


class Worker:
    def __init__(self, name):
        self._name = name

    async def connect(self, address, timeout=PATIENCE_SECONDS):  # noqa: ASYNC109 - a setting
        """Begin with a new client, and return where Holdfast was imported from."""
        self._client = holdfast.connect(address, ttl=PATIENCE_SECONDS, timeout=timeout)
        self._holds = {}
        return holdfast.__file__

    async def close(self):
        await self._client.aclose()

    def _create_lock(self, kind, key, wait):
        if kind == "permit":
            return self._client.semaphore(key, PERMITS, wait=wait)
        return self._client.lock(key, mode=kind, wait=wait)

    async def acquire(self, kind, key, wait=0):
        """Take an `exclusive` lock, a `shared` lock or a `permit`. Return its token, or None if it is refused."""
        lock = self._create_lock(kind, key, wait)
        try:
            grant = await lock.acquire()
        except holdfast.NotAcquired:
            return None
        self._holds[key] = lock
        return grant.token

    async def describe_failures(self, *calls):
        """Call other methods at the same time. Return the text of each one's error, or None if it succeeds."""

        async def describe(method, *arguments):
            try:
                await getattr(self, method)(*arguments)
            except holdfast.HoldfastError as error:
                return str(error)
            return None

        return await asyncio.gather(*(describe(*each) for each in calls))

    async def unseal(self):
        move = await self._client.read_move()
        called_off = holdfast.MoveState(move.id, "called_off", move.other, self._name)
        await self._client.change_move(move, called_off)

    async def release(self, key):
        await self._holds.pop(key).release()

    async def count_waiters(self, key):
        return (await self._client.read_lock(key)).queue_length

    async def contend(self, kinds, key, rounds, journal):
        """Run one task for each of `kinds`, which takes `key` in every round, and notes in `journal` when it enters and leaves."""

        async def work(kind, file):
            for _ in range(rounds):
                async with self._create_lock(kind, key, PATIENCE_SECONDS) as grant:
                    hold = [self._name, kind, grant.token, grant.fence]
                    file.write(json.dumps(["enter", *hold]).encode() + b"\n")
                    await self._client.read_lock(key)  # gives an intruder the time to enter
                    file.write(json.dumps(["leave", *hold]).encode() + b"\n")

        with Path(journal).open("ab", buffering=0) as file:  # noqa: ASYNC230 - a small local file
            await asyncio.gather(*(work(kind, file) for kind in kinds))

    async def start_verification(self):
        await self._client.start_verification(reason="rows were deleted", operator=self._name)

    async def end_verification(self):
        await self._client.end_verification(reason="checked", operator=self._name)

    async def list_periods(self):
        return [each.cause for each in await self._client.verification_periods()]

    async def seal(self, other):
        """Seal the store, and return None, or the text of the refusal."""
        try:
            await self._client.change_move(
                None, holdfast.MoveState("m1", "left", other, self._name)
            )
        except holdfast.Refused as refusal:
            return str(refusal)
        return None

    async def report_refusal(self, method, *arguments):
        """Call a method that must be refused, and return the name and the text of its error."""
        try:
            return await getattr(self, method)(*arguments)
        except holdfast.Refused as refusal:
            return [type(refusal).__name__, str(refusal)]

    async def send_mail(self, order):
        """Call a `once` handler without a lookup, and return its result or the name of its refusal."""

        @self._client.once("mails/{order}", lock="mailer", wait=PATIENCE_SECONDS)
        async def send(order: str) -> str:
            return "sent"

        try:
            return await send(order)
        except holdfast.Refused as refusal:
            return type(refusal).__name__

    async def deliver(self, orders, wait=PATIENCE_SECONDS):
        """Give each order to a `once` handler and to a `payment` handler. Return their results, and the effects that they had."""
        effects = []

        @self._client.once("receipts/{order}", wait=wait)
        async def print_receipt(order: str, amount: Decimal) -> Receipt:
            effects.append(f"printed {order}")
            return Receipt(self._name, amount)

        async def find(order: str, amount: Decimal):
            return None

        async def book(order: str, amount: Decimal, outcome):
            effects.append(f"booked {order}")

        options = {"find": find, "book": book, "resend_for": 3_600, "wait": wait}

        @self._client.payment("payments/{order}", **options)
        async def collect(order: str, amount: Decimal):
            effects.append(f"charged {order}")
            return holdfast.Paid(self._name)

        handlers = (print_receipt, collect)
        results = [
            repr(await each(order, Decimal("19.90"))) for order in orders for each in handlers
        ]
        return {"results": results, "effects": effects}


async def main(name):
    worker = Worker(name)
    while line := await asyncio.to_thread(sys.stdin.readline):
        method, *arguments = json.loads(line)
        result = await getattr(worker, method)(*arguments)
        sys.stdout.write(json.dumps(result) + "\n")
        sys.stdout.flush()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
