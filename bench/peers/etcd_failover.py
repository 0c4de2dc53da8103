"""etcd as a `failover.Service`, with a client that shows etcd at its best.

The client is gRPC with round-robin balancing over all endpoints, which is how etcd's own Go client connects, and it renews a
lease of 10 s every third of that time. In addition, it repeats a call that is unanswered after 250 ms without cancelling the
first attempt. Otherwise a call that reached the failed leader, or was forwarded to it, would wait for seconds.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from signal import Signals
from typing import Any, Final

import grpc

from holdfast_jepsen.live.disks.slow_disk import SlowDisk
from peers import etcd
from peers.etcd_client import build_acquire, build_release, leader_port, pb
from peers.processes import Processes

LEASE_SECONDS: Final = 10
REPEAT_SECONDS: Final = 0.25
RETRY_SECONDS: Final = 0.025
"""The pause after an attempt that failed."""
CALL_SECONDS_MAX: Final = 30.0


async def first_response(attempt: Callable[[], Awaitable[Any]]) -> Any:
    """Make overlapping attempts of a call, and return the first response."""
    pending: set[asyncio.Future[Any]] = set()
    try:
        async with asyncio.timeout(CALL_SECONDS_MAX):
            while True:
                pending.add(asyncio.ensure_future(attempt()))
                done, pending = await asyncio.wait(
                    pending, timeout=REPEAT_SECONDS, return_when=asyncio.FIRST_COMPLETED
                )
                for each in done:
                    with contextlib.suppress(grpc.aio.AioRpcError):
                        return each.result()
                if done:
                    await asyncio.sleep(RETRY_SECONDS)
    finally:
        for each in pending:
            each.cancel()
        await asyncio.gather(*pending, return_exceptions=True)


class EtcdUser:
    """One client with one lease. A lock counts as lost if its lease has ended."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._txn = channel.unary_unary(
            "/etcdserverpb.KV/Txn", pb.TxnRequest.SerializeToString, pb.TxnResponse.FromString
        )
        # A keep-alive has the wire format of a grant, with the lease's id in the request's only field.
        codec = pb.GrantRequest.SerializeToString, pb.GrantResponse.FromString
        self._grant = channel.unary_unary("/etcdserverpb.Lease/LeaseGrant", *codec)
        self._keep_alive = channel.stream_stream("/etcdserverpb.Lease/LeaseKeepAlive", *codec)
        self._lease = 0
        self._revisions: dict[str, int] = {}

    async def open_lease(self) -> None:
        granted = await first_response(lambda: self._grant(pb.GrantRequest(ttl=LEASE_SECONDS)))
        self._lease = granted.id

    async def keep_lease(self) -> None:
        """Renew the lease until cancelled."""
        while True:
            await asyncio.sleep(LEASE_SECONDS / 3)
            await first_response(self._renew)

    async def _renew(self) -> Any:
        call = self._keep_alive(iter([pb.GrantRequest(ttl=self._lease)]))
        try:
            return await call.read()
        finally:
            call.cancel()

    async def acquire(self, key: str) -> bool:
        # If the comparison fails, an earlier attempt of this call has put the key.
        request = build_acquire(key.encode(), self._lease)
        self._revisions[key] = (await first_response(lambda: self._txn(request))).header.revision
        return True

    async def release(self, key: str) -> None:
        request = build_release(key.encode(), self._revisions.pop(key))
        await first_response(lambda: self._txn(request))

    async def still_holds(self, key: str) -> bool:
        return key in self._revisions and (await first_response(self._renew)).ttl > 0


class _ProcessesOnSlowDisks(Processes):
    def __init__(self) -> None:
        super().__init__()
        self.disks: dict[str, SlowDisk] = {}

    async def spawn(
        self, name: str, command: Sequence[str | Path], directory: Path, **options: Any
    ) -> None:
        disk = self.disks.setdefault(name, SlowDisk(directory / f"{name}.disk"))
        await super().spawn(name, [*disk.launcher, *command], directory, **options)


class _ServerOnSlowDisks(etcd.Server):
    def __init__(self) -> None:
        super().__init__()
        self._processes = processes = _ProcessesOnSlowDisks()
        self.disks = processes.disks


class Etcd:
    """Three started nodes, each known by its client port."""

    def __init__(self, server: _ServerOnSlowDisks) -> None:
        self._server = server
        self.disks = dict(zip(map(str, server.address), server.disks.values(), strict=True))

    @contextlib.asynccontextmanager
    async def connect(self, node: str | None) -> AsyncIterator[EtcdUser]:
        ports = [node] if node else list(self.disks)
        target = "ipv4:" + ",".join(f"127.0.0.1:{port}" for port in ports)
        options = [("grpc.lb_policy_name", "round_robin"), ("grpc.use_local_subchannel_pool", 1)]
        async with grpc.aio.insecure_channel(target, options=options) as channel:
            user = EtcdUser(channel)
            await user.open_lease()
            keeping = asyncio.ensure_future(user.keep_lease())
            try:
                yield user
            finally:
                keeping.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await keeping

    async def find_leader(self) -> str:
        async with asyncio.timeout(CALL_SECONDS_MAX):
            while True:
                try:
                    return str(await leader_port(self._server.address))
                except grpc.aio.AioRpcError:
                    await asyncio.sleep(0.1)

    def signal(self, node: str, number: Signals) -> None:
        self._server.signal(int(node), number)

    async def restart(self, node: str) -> None:
        await self._server.start_again(int(node))


@contextlib.asynccontextmanager
async def run_etcd(directory: Path) -> AsyncIterator[Etcd]:
    """Run the nodes for the duration of the block."""
    await asyncio.to_thread(directory.mkdir)
    server = _ServerOnSlowDisks()
    try:
        await server.start(directory)
        yield Etcd(server)
    finally:
        await server.stop()
