"""Node and Python workers take payments from one queue under faults, and the provider's books show one charge for each.

The Node worker runs the handler of the guide. A payment's name begins with the fault that its first charge meets.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import subprocess
import sys
from collections import defaultdict

from aiohttp import web
from aiohttp.test_utils import TestServer

import holdfast

OTHER = {"node": "python", "python": "node"}
DELIVERIES_MAX = 20
AMOUNT = 1999
NAME_SUFFIX = "größe-💳"


class Worker:
    """A worker process, which is started again after a kill."""

    def __init__(self, command, variables):
        self._command, self._variables = command, variables
        self._process = None
        self._starting = asyncio.Lock()
        self._numbers = itertools.count()
        self._readers = []

    async def deliver(self, message):
        """Return the outcome of one delivery."""
        async with self._starting:
            if self._process is None:
                self._process = await asyncio.create_subprocess_exec(
                    *self._command,
                    env=os.environ | self._variables,
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                )
                self._waiting = {}
                self._readers.append(asyncio.create_task(self._read(self._process, self._waiting)))
        number = next(self._numbers)
        outcome = self._waiting[number] = asyncio.get_running_loop().create_future()
        self._process.stdin.write(json.dumps([number, message]).encode() + b"\n")
        return await outcome

    def kill(self):
        if self._process is not None:
            self._process.kill()
            self._process = None

    async def stop(self):
        self.kill()
        await asyncio.gather(*self._readers)

    async def _read(self, process, waiting):
        async for line in process.stdout:
            number, outcome = json.loads(line)
            waiting.pop(number).set_result(outcome)
        await process.wait()
        if self._process is process:
            self._process = None
        for each in waiting.values():
            if not each.done():
                each.set_result({"error": f"the worker exited with {process.returncode}"})


class Provider:
    """A payment provider that honours idempotency keys, and causes the faults."""

    def __init__(self, kill_leader):
        self.workers = {}
        self.books = defaultdict(dict)
        """The charges of each payment, by idempotency key."""
        self.senders = defaultdict(list)
        """The language of each request to charge a payment."""
        self.lookups = defaultdict(list)
        self.late = []
        self._kill_leader = kill_leader
        self.app = web.Application()
        self.app.router.add_post("/{language}/charges", self._charge)
        self.app.router.add_get("/{language}/charges", self._look_up)

    def book(self, payment, key):
        charges = self.books[payment]
        return charges.setdefault(key, {"id": f"{payment}#{len(charges)}"})

    async def _charge(self, request):
        payment, key = (await request.json())["payment"], request.headers["Idempotency-Key"]
        language = request.match_info["language"]
        fault = None if self.senders[payment] else payment.partition("-")[0]
        self.senders[payment].append(language)
        if payment.startswith("declined"):
            return web.Response(status=402, text="no funds")
        if fault == "late":
            self.late.append((payment, key))
            return web.Response(status=504)
        charge = self.book(payment, key)
        if fault == "kill":
            self.workers[language].kill()
        elif fault == "leader":
            await self._kill_leader()
        return web.json_response(charge, status=504 if fault in ("timeout", "lost") else 200)

    async def _look_up(self, request):
        payment = request.query["payment"]
        self.lookups[payment].append(request.match_info["language"])
        return web.json_response(list(self.books.get(payment, {}).values()))


async def deliver_until(worker, message, accept):
    """Deliver a message again, as a queue does, until `accept` takes the outcome."""
    for _ in range(DELIVERIES_MAX):
        if accept(outcome := await worker.deliver(message)):
            return outcome
    raise AssertionError(f"{message} still ends with {outcome}")


def is_acknowledged(outcome):
    return "error" not in outcome


async def start_payment(provider, payment, language):
    """Deliver a payment to one language until its charge has reached the provider."""
    message = {"payment": payment, "amount": AMOUNT}
    await deliver_until(provider.workers[language], message, lambda _: provider.senders[payment])


async def deliver_to_both(provider, payment):
    message = {"payment": payment, "amount": AMOUNT}
    outcomes = await asyncio.gather(
        *(deliver_until(each, message, is_acknowledged) for each in provider.workers.values())
    )
    is_declined = payment.startswith("declined")
    expected = {"declined": "no funds"} if is_declined else {"result": {"id": f"{payment}#0"}}
    assert outcomes == [expected, expected]


async def fail_and_recover(provider, payment, language):
    """Let one language meet the payment's fault and the other one finish it, and then deliver duplicates."""
    await start_payment(provider, payment, language)
    message = {"payment": payment, "amount": AMOUNT}
    await deliver_until(provider.workers[OTHER[language]], message, is_acknowledged)
    if payment.startswith(("kill", "late", "timeout")):
        assert provider.lookups[payment][-1] == OTHER[language]
    await deliver_to_both(provider, payment)


async def lose_and_reconcile(provider, payment, language):
    await start_payment(provider, payment, language)
    settled = {"result": {f"payments/{payment}/collect": "settled"}}
    await deliver_until(provider.workers[OTHER[language]], {"reconcile": True}, settled.__eq__)
    await deliver_to_both(provider, payment)


async def run_workload(provider):
    """Return the payments that must have been charged."""
    faults = ("kill", "late", "late", "timeout", "timeout", "declined")
    faulty = {
        f"{fault}-{language}-{number}-{NAME_SUFFIX}": language
        for language in OTHER
        for number, fault in enumerate(faults)
    } | {"leader-node": "node"}
    plain = [f"plain-{number}" for number in range(24)]
    async with asyncio.TaskGroup() as tasks:
        for payment, language in faulty.items():
            tasks.create_task(fail_and_recover(provider, payment, language))
        for payment in plain:
            tasks.create_task(deliver_to_both(provider, payment))
    lost = {f"lost-{language}-{NAME_SUFFIX}": language for language in OTHER}
    for payment, language in lost.items():
        await lose_and_reconcile(provider, payment, language)
    return [each for each in (*faulty, *plain, *lost) if not each.startswith("declined")]


async def test_each_language_recovers_the_other_and_every_payment_is_charged_once(
    project, new_cluster
):
    # The guide's handler with a shorter lease, which a killed worker's keys wait for.
    handler = (project / "handler.mjs").read_text()
    assert "connect()" in handler
    (project / "short_lease.mjs").write_text(
        handler.replace("connect()", "connect(undefined, { ttlMs: 4000 })")
    )
    commands = {
        "node": ("node", project / "worker.mjs"),
        "python": (sys.executable, project / "worker.py"),
    }
    async with new_cluster() as cluster, holdfast.connect(cluster.endpoints) as hf:
        leader = (await hf.status()).leader
        provider = Provider(lambda: cluster.kill(leader))
        endpoints = ",".join(map(cluster.url, sorted(cluster.names, key=leader.__ne__)))
        async with TestServer(provider.app, host="127.0.0.1") as server:
            for language, command in commands.items():
                url = str(server.make_url(f"/{language}"))
                variables = {"HOLDFAST_ENDPOINTS": endpoints, "PROVIDER_URL": url}
                provider.workers[language] = Worker(command, variables)
            try:
                payments = await run_workload(provider)
            finally:
                await asyncio.gather(*(each.stop() for each in provider.workers.values()))
        assert leader not in cluster.running
        assert [each async for each in hf.all_closures("payments/", by="in_doubt")] == []

    assert len(provider.late) == 4
    for payment, key in provider.late:
        provider.book(payment, key)
    charges = {payment: len(each) for payment, each in provider.books.items()}
    assert charges == dict.fromkeys(payments, 1)
    # A charge that the provider had booked was found, and never sent again.
    repeated = {payment for payment, each in provider.senders.items() if len(each) > 1}
    assert repeated >= {payment for payment, _ in provider.late}
    assert not any(each.startswith(("kill", "timeout", "lost", "leader")) for each in repeated)
