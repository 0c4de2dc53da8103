"""Tests of the listening sockets of a client port."""

from __future__ import annotations

import asyncio
import socket
from unittest.mock import Mock

import pytest

from holdfast_coordinator.http.server.connection_limits import SlotHoldingProtocol
from holdfast_coordinator.http.server.handshake_scheduler import HandshakeScheduler
from holdfast_coordinator.http.server.listener import ConnectionListener
from holdfast_coordinator.local_cluster import find_free_ports
from kit.waiting import until


async def test_host_with_a_repeated_address_gets_one_socket():
    """A list of hosts stands for a name that has two lines in /etc/hosts."""
    listener = ConnectionListener(None, asyncio.Protocol, None, HandshakeScheduler())
    (port,) = find_free_ports(1)
    try:
        await listener.open(["127.0.0.1", "127.0.0.1"], port, backlog=1)
        assert [each.getsockname() for each in listener.sockets] == [("127.0.0.1", port)]
    finally:
        listener.close()


@pytest.mark.parametrize("iterations", range(4))
async def test_connection_that_is_being_set_up_at_the_close_learns_of_its_end(iterations):
    """Otherwise the response to its first request is written to a dead transport, which stops the node's engine."""
    transports, lost = [], []

    class Connection(SlotHoldingProtocol):
        def connection_made(self, transport):
            self.was_established = True
            transports.append(transport)

        def connection_lost(self, exc):
            lost.append(self)

    listener = ConnectionListener(Mock(), Connection, None, HandshakeScheduler())
    accepted, client = socket.socketpair()
    with client:
        listener.serve_connection(accepted, ("127.0.0.1", 1))
        for _ in range(iterations):
            await asyncio.sleep(0)
        listener.close()
        await until(lambda: transports)
    await until(lambda: lost)
