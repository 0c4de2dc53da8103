"""Tests of a duplicate whose refusal is lost, and whose key an operator changes before the request is repeated."""

from __future__ import annotations

import pytest

import holdfast
from holdfast import wire
from holdfast.stores.connection.transport import NoResponse
from kit.payments import OPERATOR

STORES = ("memory", "sqlite", "postgres", "plain")

pytestmark = [pytest.mark.slow, pytest.mark.timeout(90)]


def lose_first_refusal(monkeypatch, client, meanwhile):
    """Make `client` miss the first response that calls a key done, and await `meanwhile(closed)` before it retries."""
    transport = client._transport
    send_once = transport.send_once

    async def send(*arguments, **options):
        response = await send_once(*arguments, **options)
        if response.code not in wire.DONE_CODES:
            return response
        monkeypatch.setattr(transport, "send_once", send_once)
        await meanwhile(response.body["closed"])
        raise NoResponse("the response was lost")

    monkeypatch.setattr(transport, "send_once", send)


@pytest.mark.parametrize("wait", [0, 20])
@pytest.mark.parametrize(
    ("decision", "expected", "runs"),
    [("reopen", "run 2", 2), ("reopen and run", "run 2", 2), ("correct", "corrected", 1)],
)
async def test_once_gets_the_present_state_of_a_key_that_was_resolved_between_two_tries(
    clients, key, monkeypatch, decision, expected, runs, wait
):
    worker, other, calls = clients(), clients(), []

    async def work() -> str:
        calls.append(None)
        return f"run {len(calls)}"

    async def resolve(closed):
        result = '"corrected"' if decision == "correct" else None
        assert await other.resolve(key, token=closed["token"], result=result, **OPERATOR)
        if decision == "reopen and run":
            await other.once(key)(work)()

    call = worker.once(key, wait=wait)(work)
    assert await call() == "run 1"
    lose_first_refusal(monkeypatch, worker, resolve)

    assert (await call(), len(calls)) == (expected, runs)


async def test_plain_lock_gets_a_key_that_was_reopened_between_two_tries(clients, key, monkeypatch):
    worker, other = clients(), clients()

    async def reopen(closed):
        assert await other.resolve(key, token=closed["token"], **OPERATOR)

    async with worker.lock(key) as grant:
        await grant.complete("paid", retain=holdfast.DAY)
    lose_first_refusal(monkeypatch, worker, reopen)

    async with worker.lock(key, wait=20) as again:
        assert again.token > grant.token
