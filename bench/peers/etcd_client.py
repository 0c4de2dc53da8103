"""The etcd calls of a lock, through gRPC without a wrapper library.

An acquire puts the key if it is absent, under a lease. A release deletes it if it still has that revision, which is the fence.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Final

import grpc

Pair = tuple[Callable[[], Awaitable[None]], Callable[[], Awaitable[None]]]
"""The functions that acquire and release one lock."""

LEASE_SECONDS: Final = 3_600
"""Longer than a run, so etcd's workers need not renew their leases."""

pb: Any = grpc.protos("peers/etcd.proto")  # found along sys.path


class Client:
    """The calls of one channel."""

    def __init__(self, port: int) -> None:
        options = [("grpc.use_local_subchannel_pool", 1)]
        self._channel = grpc.aio.insecure_channel(f"127.0.0.1:{port}", options=options)
        self.txn = self._call("etcdserverpb.KV/Txn", pb.TxnRequest, pb.TxnResponse)
        self.grant = self._call("etcdserverpb.Lease/LeaseGrant", pb.GrantRequest, pb.GrantResponse)
        self.status = self._call(
            "etcdserverpb.Maintenance/Status", pb.StatusRequest, pb.StatusResponse
        )

    def _call(self, path: str, request: Any, response: Any) -> Any:
        return self._channel.unary_unary(f"/{path}", request.SerializeToString, response.FromString)

    async def close(self) -> None:
        await self._channel.close()


def open_blocking(port: int) -> tuple[Callable[[str, Any, Any], Any], int]:
    """Return a function that binds a method of a new blocking channel, and a lease of `LEASE_SECONDS`."""
    channel = grpc.insecure_channel(f"127.0.0.1:{port}")

    def bind(path: str, request: Any, response: Any) -> Any:
        return channel.unary_unary(path, request.SerializeToString, response.FromString)

    grant = bind("/etcdserverpb.Lease/LeaseGrant", pb.GrantRequest, pb.GrantResponse)
    return bind, grant(pb.GrantRequest(ttl=LEASE_SECONDS)).id


@contextlib.asynccontextmanager
async def connected(port: int) -> AsyncIterator[Client]:
    client = Client(port)
    try:
        yield client
    finally:
        await client.close()


async def leader_port(ports: list[int]) -> int:
    """The client port of the node that leads now. Waits for an election."""
    for _ in range(100):
        members: dict[int, int] = {}
        leaders: set[int] = set()
        for port in ports:
            async with connected(port) as client:
                seen = await client.status(pb.StatusRequest(), timeout=5, wait_for_ready=True)
                members[seen.header.member_id] = port
                leaders.add(seen.leader)
        if len(leaders) == 1 and (leader := leaders.pop()) in members:
            return members[leader]
        await asyncio.sleep(0.1)
    raise RuntimeError("etcd has no leader")


def build_acquire(key: bytes, lease: int) -> Any:
    put = pb.Operation(put=pb.Put(key=key, value=b"owner", lease=lease))
    return pb.TxnRequest(compare=[_has_revision(key, 0)], success=[put])


def build_release(key: bytes, revision: int) -> Any:
    delete = pb.Operation(delete=pb.Delete(key=key))
    return pb.TxnRequest(compare=[_has_revision(key, revision)], success=[delete])


def _has_revision(key: bytes, revision: int) -> Any:
    return pb.Compare(result=0, target=1, key=key, create_revision=revision)


def own_key(client: Client, key: bytes, lease: int) -> Pair:
    """Return the functions that acquire and release a key that no other worker uses."""
    revision = 0

    async def acquire() -> None:
        nonlocal revision
        done = await client.txn(build_acquire(key, lease))
        if not done.succeeded:
            raise RuntimeError(f"the new key {key!r} is already held")
        revision = done.header.revision

    async def release() -> None:
        if not (await client.txn(build_release(key, revision))).succeeded:
            raise RuntimeError(f"the lock of {key!r} was lost")

    return acquire, release
