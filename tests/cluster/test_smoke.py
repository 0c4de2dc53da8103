"""End-to-end smoke test of payments, the ledger and the Redis port on three real nodes that lose their leader."""

from __future__ import annotations

import aiohttp
import pytest
import redis.asyncio

import holdfast
from holdfast.fencing import Stale
from holdfast_ledger import Ledger
from kit.nodes import leader_of
from kit.waiting import WITHIN_SECONDS, until

TTL_SECONDS = 120


async def test_stored_results_held_locks_and_fencing_token_order_survive_a_leader_kill(
    smoke_cluster, tmp_path
):
    charges = []
    async with (
        aiohttp.ClientSession() as http,
        holdfast.connect(smoke_cluster.endpoints, ttl=TTL_SECONDS, timeout=WITHIN_SECONDS) as hf,
    ):
        leader = await leader_of(smoke_cluster, http)
        survivor = next(name for name in smoke_cluster.names if name != leader)
        url = f"redis://{smoke_cluster.redis[survivor]}"
        async with redis.asyncio.from_url(url) as port:
            with Ledger(str(tmp_path / "ledger.db")) as ledger:

                @hf.once("payments/{payment}/collect", lock="customers/c1")
                async def collect(payment: str, amount: int) -> str:
                    charges.append(payment)
                    grant = holdfast.current_grant()
                    ledger.capture(
                        grant, payment=payment, customer="c1", amount=amount, currency="EUR"
                    )
                    return f"charge-{len(charges)}"

                async with hf.lock("customers/c1") as earlier:
                    pass
                assert await collect("p1", 500) == "charge-1"
                assert await port.set("report", "first", nx=True, ex=TTL_SECONDS)

                await smoke_cluster.kill(leader)

                assert await collect("p1", 500) == "charge-1"
                assert await collect("p2", 700) == "charge-2"
                assert charges == ["p1", "p2"]
                assert ledger.balances()["revenue", "EUR"] == 1200
                with pytest.raises(Stale):
                    ledger.raise_floor("customers/c1", earlier.fence)
                await until(lambda: port.get("report"), ignoring=(redis.RedisError,))
                assert not await port.set("report", "second", nx=True, ex=TTL_SECONDS)
                assert await port.get("report") == b"first"
