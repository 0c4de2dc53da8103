"""A workload whose clients start many calls at once, as `asyncio.gather` over a batch does. `sim.checker.overload` checks them.

A burst mixes payments, locks on keys of their own, hot keys, several keys and nested locks. Some of its calls are cancelled.
Some bursts begin with calls for a crowded key, which the nodes refuse for a while as their lock table would.
"""

from __future__ import annotations

import asyncio
import itertools
from typing import TYPE_CHECKING, Final

import msgspec

from holdfast.table import cleanup
from holdfast.table.operations import Acquire
from holdfast_jepsen.sim.checker.overload import OWN_PREFIX, POLL_SECONDS, OverloadChecker
from holdfast_jepsen.sim.nemesis.requests import intercept_submissions
from holdfast_jepsen.sim.workload.payments import SimProcess
from holdfast_jepsen.units import SECOND
from holdfast_jepsen.workload.once.backend import Delivery, Request
from holdfast_jepsen.workload.once.worker import Worker

if TYPE_CHECKING:
    from holdfast.table.operations import Operation
    from holdfast.table.outcomes import Refused
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.client import SimClient
    from holdfast_jepsen.sim.cluster import Cluster
    from holdfast_jepsen.workload.client import Hold

CALLS: Final = (15, 40)
PAUSE_SECONDS: Final = (0.1, 1.5)
TTL_MS: Final = (1_500, 4_000)
HOT_KEYS: Final = ("hot/a", "hot/b", "hot/c")
WAITS_MS: Final = (0, 40, 400, 6_000)
WORK_MS: Final = (1, 1, 10, 10, 50, 400)
KINDS: Final = ("payment", "own", "own", "hot", "hot", "several", "own in hot", "hot in own")
CROWD_EVERY: Final = 3
"""One burst in so many has calls for a crowded key."""
CROWD_CALLS: Final = (6, 24)
CROWDED_SECONDS: Final = (0.5, 2.0)
"""How long a key stays crowded: less than a client's timeout, or more."""
CANCEL_CHANCE: Final = 0.15
CANCEL_SECONDS_MAX: Final = (0.01, 0.1, 1.0)


class BurstWorkload:
    """One more client of a cluster with a payment workload, at pace 1. Create it before the cluster starts."""

    def __init__(self, cluster: Cluster, rng: Rng) -> None:
        assert cluster.payments is not None
        self._cluster = cluster
        self._rng = rng
        self._client = client = cluster.new_client()
        self._checker = client.check_requests(cluster.invariants.report_violation, OverloadChecker)
        self._library = client.connect(rng.between(*TTL_MS))
        self._process = SimProcess(
            cluster, client, cluster.payments.backend, cluster.replace_client
        )
        self._worker = Worker(client, self._process)
        self._key_count = 0
        self._crowded_key = f"crowded/{client.name}"
        self._crowded_until = 0

    def start(self) -> None:
        """Start the bursts and their checker. Both end when the client is crashed."""
        for server in self._cluster.servers:
            intercept_submissions(server, self._admit_or_refuse)
        self._cluster.clients.append(self._client)
        self._client.start(self._run_bursts)
        self._poll()

    def _admit_or_refuse(self, node: str, operation: Operation) -> Refused | None:
        is_crowded = self._cluster.world.now < self._crowded_until
        if is_crowded and isinstance(operation, Acquire) and self._crowded_key in operation.keys:
            return cleanup._TRY_AGAIN
        if (getattr(operation, "session", None) or "").startswith(f"{self._client.name}-"):
            self._checker.record_submission(node, operation)
        return None

    def _poll(self) -> None:
        if self._client.is_dead:
            return
        cluster, servers = self._cluster, self._cluster.servers
        cluster.world.after(int(POLL_SECONDS * SECOND), self._poll)
        is_healthy = all(each.is_healthy_since(cluster.world.now) for each in servers)
        self._checker.poll(
            is_healthy=is_healthy and cluster.leader is not None,
            is_down=all(each.actor is None or each.actor.is_paused for each in servers),
        )

    async def _run_bursts(self, client: SimClient) -> None:
        rng = self._rng
        for number in itertools.count():
            await asyncio.sleep(rng.uniform(*PAUSE_SECONDS))
            self._checker.check_idle()
            kinds = rng.sample(KINDS, rng.choice((1, 3, len(KINDS))))
            calls = self._start_crowd() if number % CROWD_EVERY == 1 else []
            calls += [
                asyncio.ensure_future(self._call(rng.choice(kinds)))
                for _ in range(rng.between(*CALLS))
            ]
            for call in calls:
                if rng.chance(CANCEL_CHANCE):
                    delay = rng.uniform(0.0, rng.choice(CANCEL_SECONDS_MAX))
                    client.actor.call_later(delay, call.cancel)
            await asyncio.wait(calls)
            for call in calls:
                if not call.cancelled():
                    call.result()

    def _start_crowd(self) -> list[asyncio.Task[None]]:
        """Make this client's crowded key refuse its acquires for a while, and start more calls for it than there are places."""
        seconds = self._rng.choice(CROWDED_SECONDS)
        self._crowded_until = self._cluster.world.now + int(seconds * SECOND)
        return [
            asyncio.ensure_future(self._hold((self._crowded_key,)))
            for _ in range(self._rng.between(*CROWD_CALLS))
        ]

    async def _call(self, kind: str) -> None:
        if kind == "payment":
            taken = msgspec.json.decode(await self._process.send(Request("take")), type=Delivery)
            await self._worker.deliver(self._library, taken.message, latency=0.01)
            return
        self._key_count += 1
        own = (f"{OWN_PREFIX}{self._client.name}/{self._key_count}",)
        hot = tuple(self._rng.sample(HOT_KEYS, 2))
        nestings: dict[str, list[tuple[str, ...]]] = {
            "own": [own],
            "hot": [hot[:1]],
            "several": [hot],
            "own in hot": [hot[:1], own],
            "hot in own": [own, hot[:1]],
        }
        await self._hold(*nestings[kind])

    async def _hold(self, keys: tuple[str, ...], inner: tuple[str, ...] = ()) -> None:
        """Lock `keys`, and within that lock `inner`. Both count as one call, because a nested acquire inherits the context."""
        rng = self._rng

        async def work(token: int) -> None:
            await asyncio.sleep(rng.choice(WORK_MS) / 1000)
            self._checker.expect_release(token)

        async def body(hold: Hold) -> None:
            if not inner:
                return await work(hold.token)
            async with self._library.lock(inner, wait=rng.choice(WAITS_MS) / 1000) as grant:
                return await work(grant.token)

        await self._client.hold(self._library, keys, body, wait_ms=rng.choice(WAITS_MS))
