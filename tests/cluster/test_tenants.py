"""Tests that one tenant's flood of requests neither starves other tenants nor extends their waits."""

from __future__ import annotations

import asyncio
import hashlib
from signal import Signals
from typing import Any

import aiohttp
import pytest

import holdfast
from holdfast.stores.connection import admission
from holdfast_jepsen.raw_calls import RawResponse, raw_call
from kit.cluster import ClusterFactory
from kit.waiting import until

pytestmark = pytest.mark.timeout(240)

CROWD = 2_000
"""Acquires that wait for one key: more than a node takes in at once."""
SHORT_WAIT_MS = 200
"""A wait that is far shorter than the seconds for which a full node sends the crowd away."""
SHORT_WAITS_AT_ONCE = 50
TIMING = "timing: {election_ms_min: 5000, election_ms_max: 6000}"
"""The crowd must fill the node before it misses its frozen peers. From then on it refuses with `no_leader` and never fills.
The default timeouts leave half a second for that, which a busy machine does not meet."""


def bearer(name: str) -> str:
    return f"holdfast_the-bearer-token-of-{name}"


def identity(name: str) -> str:
    digest = hashlib.sha256(bearer(name).encode()).hexdigest()
    may = f"[{{rights: [acquire, read], prefixes: [{name}/]}}]"
    return f"\n    - {{name: {name}, bearer_sha256: [{digest}], may: {may}}}"


async def waits(client: holdfast.AsyncClient, key: str) -> None:
    """Wait for the held lock `key` until cancelled. Run this in its own task, so that it counts as a separate caller."""
    async with client.lock(key, wait=None):
        raise AssertionError(f"{key} is held")


async def wait_in_vain(client: holdfast.AsyncClient, key: str) -> None:
    with pytest.raises(holdfast.HoldfastError):
        async with client.lock(key, wait=SHORT_WAIT_MS / 1000):
            raise AssertionError(f"{key} is held")


async def send_once(client: holdfast.AsyncClient, path: str, **body: Any) -> RawResponse:
    """Send a request on the client's stream, and return the node's first answer."""
    return await raw_call(client._transport, client._settings.endpoints[0], path, body, 60.0)


async def provoke_refusal_of_short_wait(client: holdfast.AsyncClient, session: str) -> RawResponse:
    """Send short waits to a node that cannot commit, and return its first answer. Those that it admits fill it further."""
    calls: list[asyncio.Task[RawResponse]] = []

    async def send_more_and_list_answers() -> list[RawResponse]:
        for _ in range(SHORT_WAITS_AT_ONCE):
            body = {"session": session, "request_id": len(calls) + 1, "wait_ms": SHORT_WAIT_MS}
            call = send_once(client, "/locks/acquire", key="many/1", **body)
            calls.append(asyncio.create_task(call))
        return [call.result() for call in calls if call.done()]

    try:
        answers = await until(send_more_and_list_answers)
        return answers[0]
    finally:
        for call in calls:
            call.cancel()
        await asyncio.gather(*calls, return_exceptions=True)


@pytest.mark.release
async def test_tenant_flooding_acquires_does_not_starve_other_tenant(
    new_cluster: ClusterFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One tenant (a client identity) that floods a node with acquires must not lock out another tenant.

    While two of three nodes are frozen, tenant `many` sends 2,000 acquires to the third, until that node refuses some as
    overloaded. The node must still accept an acquire of tenant `few`, and grant it once the others resume. An acquire
    that waits 0.2 s must not be told to back off for longer than that, although the crowd is sent away for seconds.
    """
    # The crowd stands for many clients, or for one without admission.
    monkeypatch.setattr(admission, "TABLE_CAPACITY", admission.Capacity(4 * CROWD, 4 * CROWD))
    monkeypatch.setattr(admission, "WAITERS_PER_KEY_MAX", 2 * CROWD)
    settings = f"access:\n  metrics_open: true\n  identities:{identity('many')}{identity('few')}"
    async with (
        new_cluster(settings=f"{TIMING}\n{settings}") as cluster,
        holdfast.connect(cluster.url("n1"), token=bearer("many"), ttl=60) as many,
        holdfast.connect(cluster.url("n1"), token=bearer("few"), ttl=60) as few,
        aiohttp.ClientSession(headers={"Authorization": f"Bearer {bearer('few')}"}) as http,
        many.lock("many/1", wait=60),
        few.lock("few/1", wait=60),
    ):

        async def post(path: str, **body: Any) -> dict[str, Any]:
            async with http.post(f"{cluster.url('n1')}/v1/{path}", json=body) as response:
                answer: dict[str, Any] = await response.json()
            if answer.get("code") in ("no_leader", "unknown_outcome"):
                return await post(path, **body)  # the nodes that stood still may need an election
            assert response.status < 300, answer
            return answer

        async def is_full() -> bool:
            async with http.get(f"{cluster.url('n1')}/metrics") as response:
                counted = await response.text()
            return 'holdfast_rejected_total{reason="overloaded"} 0.0' not in counted

        session = (await post("sessions", ttl_ms=60_000))["session"]
        session_of_many = "a" * 32
        opened = await send_once(many, "/sessions", session=session_of_many, ttl_ms=60_000)
        assert opened.status == 201
        for other in ("n2", "n3"):
            cluster.signal(other, Signals.SIGSTOP)
        crowd = [asyncio.create_task(waits(many, "many/1")) for _ in range(CROWD)]
        await until(is_full)
        free = asyncio.create_task(
            post("locks/acquire", session=session, request_id=1, key="few/free")
        )
        assert await is_full()  # answered behind the acquire, which the node has seen by now
        refusal = await provoke_refusal_of_short_wait(many, session_of_many)
        for other in ("n2", "n3"):
            cluster.signal(other, Signals.SIGCONT)
        assert (await free)["token"] > 0
        assert refusal.body["code"] == "overloaded"
        assert refusal.body["retry_after_ms"] <= SHORT_WAIT_MS
        await asyncio.gather(wait_in_vain(few, "few/1"), wait_in_vain(many, "many/1"))
        for waiter in crowd:
            waiter.cancel()
        await asyncio.gather(*crowd, return_exceptions=True)
