"""Tests that a request id is finished only when the cluster no longer needs it to find the grant."""

import asyncio

import pytest

from holdfast.api.asynchronous import AsyncClient
from holdfast.locks.settings import Ports, Settings
from holdfast.protocol.bodies import AcquireBody, CancelBody
from holdfast.runtime.clock import BootClock
from holdfast.stores.memory.node import MemoryNode
from holdfast.stores.memory.transport import MemoryTransport


class StallingTransport(MemoryTransport):
    """A transport that grants acquires without responding, and delays cancels until `may_cancel` is set."""

    def __init__(self, clock):
        super().__init__(MemoryNode(clock, wall_ms=lambda: 0), clock)
        self.granted, self.may_cancel = asyncio.Event(), asyncio.Event()

    async def send_once(self, endpoint, request, *, seconds):
        if isinstance(request, CancelBody):
            await self.may_cancel.wait()
        response = await super().send_once(endpoint, request, seconds=seconds)
        if isinstance(request, AcquireBody):
            self.granted.set()
            await asyncio.Event().wait()
        return response


async def test_acquire_stays_pending_after_session_ends_until_its_cancel_is_acknowledged():
    """While the client is still cancelling an acquire, it must not tell the cluster that it is done with that request.

    The cluster would forget which grant belongs to the request, so the cancellation would release nothing, and the lock
    would stay held until its lease expires. This also applies after the client has given up on that lease.
    """
    clock = BootClock()
    transport = StallingTransport(clock)
    settings = Settings(("http://127.0.0.1:1",))
    async with AsyncClient(settings, Ports(clock, transport=transport)) as client:
        acquiring = asyncio.create_task(client.acquire_lock("k"))
        await transport.granted.wait()
        (session,) = client._core.sessions._open
        session.end("the lease ran out")
        acquiring.cancel()
        with pytest.raises(asyncio.CancelledError):
            await acquiring
        settled = session.ids.finished_before(2)
        transport.may_cancel.set()
    assert settled == 0
