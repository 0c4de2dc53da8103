"""Tests that one tenant's flood of requests neither starves other tenants nor extends their waits."""

from __future__ import annotations

import asyncio
import hashlib
from signal import Signals
from typing import Any

import aiohttp
import pytest

import holdfast
from holdfast.connection import admission
from holdfast.runtime.boot_clock import boot_seconds
from kit.cluster import ClusterFactory
from kit.waiting import until

pytestmark = pytest.mark.timeout(240)

CROWD = 2_000
"""Acquires that wait for one key: more than a node takes in at once."""
WAIT_SECONDS = 0.2
SENT_AWAY_SECONDS = 5.0
"""For so long a full node may send somebody away who has the time."""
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


async def vain_wait_seconds(client: holdfast.AsyncClient, key: str) -> float:
    begun = boot_seconds()
    with pytest.raises(holdfast.HoldfastError):
        async with client.lock(key, wait=WAIT_SECONDS):
            raise AssertionError(f"{key} is held")
    return boot_seconds() - begun


async def test_tenant_flooding_acquires_does_not_starve_other_tenant(
    new_cluster: ClusterFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One tenant (a client identity) that floods a node with acquires must not lock out another tenant.

    While two of three nodes are frozen, tenant `many` sends 2,000 acquires to the third, until that node refuses some as
    overloaded. The node must still accept an acquire of tenant `few`, and grant it once the others resume. An acquire
    that waits 0.2 s must then end before the five seconds for which an overloaded node tells callers to back off.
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
        for other in ("n2", "n3"):
            cluster.signal(other, Signals.SIGSTOP)
        crowd = [asyncio.create_task(waits(many, "many/1")) for _ in range(CROWD)]
        await until(is_full)
        free = asyncio.create_task(
            post("locks/acquire", session=session, request_id=1, key="few/free")
        )
        assert await is_full()  # answered behind the acquire, which the node has seen by now
        for other in ("n2", "n3"):
            cluster.signal(other, Signals.SIGCONT)
        assert (await free)["token"] > 0
        took = [vain_wait_seconds(few, "few/1"), vain_wait_seconds(many, "many/1")]
        assert max(await asyncio.gather(*took)) < SENT_AWAY_SECONDS
        for waiter in crowd:
            waiter.cancel()
        await asyncio.gather(*crowd, return_exceptions=True)
