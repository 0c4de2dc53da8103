"""Tests that two nodes stay connected while they rotate the cluster secret in three steps."""

from __future__ import annotations

import pytest

from holdfast_coordinator.raft.transport import peer_connection

from .test_transport import pair  # noqa: F401 - a fixture

pytestmark = pytest.mark.slow

OLD, NEW = b"secret", b"another secret"


@pytest.fixture(autouse=True)
def short_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_connection, "DROPPED_SECRET_SECONDS", 0.2)


@pytest.mark.parametrize("dialer_first", [True, False])
async def test_peers_reconnect_with_the_new_secret_before_the_old_secret_is_removed(
    pair,  # noqa: F811 - the fixture
    dialer_first,
):
    dialer, dialer_ears, acceptor, acceptor_ears = pair
    order = (dialer, acceptor) if dialer_first else (acceptor, dialer)
    for secrets in ((OLD, NEW), (NEW, OLD)):
        for each in order:
            each.set_secrets(*secrets)
    await dialer_ears.until(lambda: dialer.stats.connections == 2)
    await acceptor_ears.until(lambda: acceptor.stats.connections == 2)
    for each in order:
        each.set_secrets(NEW, None)
    dialer.send_application_messages("n2", [b"after"])
    await acceptor_ears.until(lambda: ("payload", ("n1", b"after")) in acceptor_ears.events)
    assert (dialer.stats.connections, dict(dialer.stats.rejected)) == (2, {})


async def test_connection_stays_up_while_only_one_side_has_the_new_secret(pair):  # noqa: F811 - the fixture
    dialer, dialer_ears, acceptor, _ = pair
    acceptor.set_secrets(NEW, OLD)
    while not dialer.stats.rejected["wrong secret"]:
        count = len(dialer_ears.events)
        acceptor.send_application_messages("n1", [b"still here"])
        await dialer_ears.until(lambda count=count: len(dialer_ears.events) > count)
    assert ("disconnected", "n2") not in dialer_ears.events
    dialer.set_secrets(OLD, NEW)
    await dialer_ears.until(lambda: dialer.stats.connections == 2)


@pytest.mark.parametrize("side", ["dialer", "acceptor"])
async def test_connection_is_closed_when_its_secret_is_removed(pair, side):  # noqa: F811 - the fixture
    dialer, dialer_ears, acceptor, _ = pair
    {"dialer": dialer, "acceptor": acceptor}[side].set_secrets(NEW, None)
    await dialer_ears.until(lambda: ("disconnected", "n2") in dialer_ears.events)
    assert dialer.stats.connections == 1
    assert dialer.connected_peers == frozenset()
