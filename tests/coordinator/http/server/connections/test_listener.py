"""Tests of the listening sockets of a client port."""

from __future__ import annotations

import asyncio

from holdfast_coordinator.http.server.handshake_scheduler import HandshakeScheduler
from holdfast_coordinator.http.server.listener import ConnectionListener
from holdfast_coordinator.local_cluster import find_free_ports


async def test_host_with_a_repeated_address_gets_one_socket():
    """A list of hosts stands for a name that has two lines in /etc/hosts."""
    listener = ConnectionListener(None, asyncio.Protocol, None, HandshakeScheduler())
    (port,) = find_free_ports(1)
    try:
        await listener.open(["127.0.0.1", "127.0.0.1"], port, backlog=1)
        assert [each.getsockname() for each in listener.sockets] == [("127.0.0.1", port)]
    finally:
        listener.close()
