"""Counts the connections and TLS handshakes of a fleet of real clients while the nodes of a secured cluster change.

No timing decides a count. The leases last an hour, the test says when they are renewed, and nothing is hedged or times out.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import random
import ssl
from collections import Counter

import pytest
import trustme

import holdfast
from holdfast.locks.settings import Ports, Settings
from holdfast.runtime.clock import BootClock
from holdfast.stores.connection import activity, rebalancing
from kit.command import holdfast_command
from kit.waiting import until

pytestmark = pytest.mark.timeout(240)

CLIENTS = 45
PATIENCE_SECONDS = 60.0
TOKEN = "holdfast_the-fleet-of-a-test"  # noqa: S105 - a word
SETTINGS = f"""
http_tls: {{certificate: node.pem, key: node.key}}
access:
  identities:
    - name: fleet
      bearer_sha256: [{hashlib.sha256(TOKEN.encode()).hexdigest()}]
      may: [{{rights: [acquire, read]}}, {{rights: [admin]}}]
"""


class SkippingClock(BootClock):
    """The real clock, which the test can put forward."""

    def __init__(self):
        self.skipped = 0.0
        self.now = lambda: BootClock.now() + self.skipped

    async def sleep_until(self, instant):
        await super().sleep_until(instant - self.skipped)


class Fleet:
    """Clients that each hold a lock, and a count of the handshakes that they begin."""

    def __init__(self, cluster, ca_file):
        self.cluster = cluster
        self.clock = SkippingClock()
        self.clients, self.grants = [], []
        self._handshakes = set()
        self._renewals = 0
        self._ca_file = ca_file

    async def open(self, stack):
        handshakes = self._handshakes

        class CountedTls(ssl.SSLObject):
            def do_handshake(self):
                if not hasattr(self, "is_counted"):
                    self.is_counted = True
                    handshakes.add(self)
                super().do_handshake()

        tls = holdfast.tls_context(ca_file=self._ca_file)
        tls.sslobject_class = CountedTls
        endpoints = tuple(self.cluster.endpoints.split(","))
        settings = Settings(
            endpoints,
            ttl=3_600,
            timeout=PATIENCE_SECONDS,
            token=TOKEN,
            tls=tls,
            on_renewed=self._count_renewal,
        )
        draw = random.Random(1).random  # noqa: S311 - seeded
        for number in range(CLIENTS):
            client = holdfast.AsyncClient(settings, Ports(clock=self.clock, draw=draw))
            self.clients.append(await stack.enter_async_context(client))
            self.grants.append(await stack.enter_async_context(client.lock(f"fleet/{number}")))

    def _count_renewal(self, _):
        self._renewals += 1

    async def renew(self):
        """Let all clients renew at once, and wait for that."""
        expected = self._renewals + CLIENTS
        for client in self.clients:
            for notify in client._requester.transport._push_callbacks.values():
                notify(())
        await until(lambda: self._renewals >= expected)

    def take_handshakes(self):
        """Return the number of handshakes since the last call."""
        count = len(self._handshakes)
        self._handshakes.clear()
        return count

    def count_connections(self):
        return Counter(
            url for each in self.clients for url in each._requester.transport.connections
        )

    async def wait_for_leader(self):
        """Return the name of the leader, once all running nodes agree on it."""
        tls = holdfast.tls_context(ca_file=self._ca_file)
        running = self.cluster.running
        async with holdfast.connect(
            [self.cluster.url(each) for each in running], tls=tls, token=TOKEN
        ) as observer:

            async def read_leaders():
                return {
                    getattr(each, "leader", None) for each in (await observer.statuses()).values()
                }

            (leader,) = await until(
                read_leaders, lambda found: len(found) == 1 and found <= set(running)
            )
        return leader


@pytest.fixture
async def fleet(tmp_path, new_cluster, monkeypatch):
    monkeypatch.setattr("holdfast.stores.connection.hedger.Hedger.try_hedge", lambda *_: False)
    monkeypatch.setattr(
        "holdfast.stores.connection.hedging.HedgePolicy.try_leave_slow_node", lambda *_: False
    )
    for module in ("http", "stream.stream_transport"):
        for limit in ("CONNECT_SECONDS_MAX", "HANDSHAKE_SECONDS_MAX"):
            monkeypatch.setattr(f"holdfast.stores.connection.{module}.{limit}", PATIENCE_SECONDS)
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    certificate = authority.issue_cert("127.0.0.1")
    certificate.cert_chain_pems[0].write_to_path(tmp_path / "node.pem")
    certificate.private_key_pem.write_to_path(tmp_path / "node.key")
    tls = holdfast.tls_context(ca_file=tmp_path / "ca.pem")
    async with (
        new_cluster(settings=SETTINGS, tls=tls) as cluster,
        contextlib.AsyncExitStack() as stack,
    ):
        made = Fleet(cluster, tmp_path / "ca.pem")
        await made.wait_for_leader()
        await made.open(stack)
        yield made
        assert all(each.remaining() > 0 for each in made.grants)


async def test_only_the_clients_of_a_killed_leader_reconnect_and_they_return_later(fleet, tmp_path):
    cluster, homes = fleet.cluster, fleet.count_connections()
    assert (fleet.take_handshakes(), homes.total(), len(homes)) == (CLIENTS, CLIENTS, 3)

    (tmp_path / "token").write_text(TOKEN)
    environ = {
        "HOLDFAST_BEARER_FILE": str(tmp_path / "token"),
        "HOLDFAST_CA_FILE": str(tmp_path / "ca.pem"),
    }
    status, said = await holdfast_command(
        "step-down", "--endpoints", cluster.endpoints, environ=environ
    )
    assert status == 0, said
    leader = await fleet.wait_for_leader()
    await fleet.renew()
    assert (fleet.take_handshakes(), fleet.count_connections()) == (0, homes)

    await cluster.kill(leader)
    await fleet.wait_for_leader()
    await fleet.renew()
    survivors = fleet.count_connections()
    assert (fleet.take_handshakes(), survivors.total()) == (homes[cluster.url(leader)], CLIENTS)
    assert all(count > homes[url] for url, count in survivors.items())

    await cluster.start(leader)
    await fleet.wait_for_leader()
    fleet.clock.skipped += rebalancing.RETURN_SECONDS_MAX
    await fleet.renew()
    await until(fleet.count_connections, lambda found: found == homes)
    assert fleet.take_handshakes() == homes[cluster.url(leader)]


@pytest.mark.parametrize("is_blocking", [False, True])
async def test_busy_client_moves_to_the_leader_and_the_others_stay(fleet, is_blocking, monkeypatch):
    monkeypatch.setattr(activity, "WINDOW_SECONDS", PATIENCE_SECONDS)
    leader = fleet.cluster.url(await fleet.wait_for_leader())
    homes = fleet.count_connections()
    followers_first = sorted(fleet.cluster.endpoints.split(","), key=lambda url: url == leader)
    tls = holdfast.tls_context(ca_file=fleet._ca_file)
    settings = Settings(tuple(followers_first), timeout=PATIENCE_SECONDS, token=TOKEN, tls=tls)
    if is_blocking:
        with holdfast.Client(settings, lambda: Ports(draw=lambda: 0.0)) as client:
            for _ in range(activity.BUSY_CALLS):
                assert await asyncio.to_thread(
                    lambda: client.acquire_lock("k") and client.release_lock("k")
                )
            await until(lambda: client._thread.driver._requester.endpoints.current == leader)
    else:
        async with holdfast.AsyncClient(settings, Ports(draw=lambda: 0.0)) as client:
            for _ in range(activity.BUSY_CALLS):
                assert await client.acquire_lock("k")
                assert await client.release_lock("k")
            await until(lambda: client._requester.endpoints.current == leader)
    assert fleet.count_connections() == homes
