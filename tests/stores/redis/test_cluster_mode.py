"""Tests of the Redis store in cluster mode: slot moves on a real cluster, and rarer answers from a fake node."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass
from typing import TYPE_CHECKING
from unittest import mock

import pytest
from redis.crc import key_slot

import holdfast
from holdfast.api.blocking.loop_thread import LoopThread
from holdfast.stores.connection.transport import NotSent
from holdfast.stores.redis.functions import PAUSE_ROW, PREFIX
from holdfast.stores.redis.route import Route
from holdfast_jepsen.raw_calls import raw_call
from holdfast_jepsen.servers.redis_cluster import run_cluster_command
from kit.proxy import Proxy
from kit.redis import SLOT, order_by_ownership
from kit.waiting import block_until, until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterator

    from holdfast_jepsen.servers.redis import RedisServer

SUBSETS: dict[str, Callable[[str], bool]] = {
    "none": lambda kind: False,
    "holder": lambda kind: kind == "k",
    "leases": lambda kind: kind == "deadlines",
    "token": lambda kind: kind == "token",
    "sessions": lambda kind: kind in ("s", "sh", "r"),
    "queue": lambda kind: kind in ("q", "w", "number"),
    "all but the holder": lambda kind: kind != "k",
    "all": lambda kind: True,
}


@contextlib.contextmanager
def hold_move(nodes: list[RedisServer], subset: str) -> Iterator[None]:
    """Move a subset of the keys from the first node to the second, and finish the slot's move when the block ends.

    The store is told of the new server in advance, which spares each test the pause that follows a move.
    """
    source, target, third = nodes
    source_id, target_id = (run_cluster_command(each, "MYID") for each in (source, target))

    def migrate(name: str) -> None:
        with source.client() as client:
            keys = [each for each in client.keys("*") if SUBSETS[name](each.split(":")[1])]
            if keys:
                client.migrate("127.0.0.1", target.port, keys, 0, 30_000)

    run_cluster_command(target, "SETSLOT", SLOT, "IMPORTING", source_id)
    run_cluster_command(source, "SETSLOT", SLOT, "MIGRATING", target_id)
    try:
        with source.client() as old, target.client() as new:
            old.hset(PREFIX + PAUSE_ROW, "run", new.info("server")["run_id"])
        migrate(subset)
        yield
    finally:
        migrate("all")
        for each in (target, source, third):
            run_cluster_command(each, "SETSLOT", SLOT, "NODE", target_id)
        # A node that had not heard of this move's epoch could lose the slot of the next move again.
        block_until(lambda: len({read_epochs(each) for each in nodes}) == 1)


def read_epochs(node: RedisServer) -> frozenset[tuple[str, str]]:
    rows = map(str.split, run_cluster_command(node, "NODES").splitlines())
    return frozenset((row[0], row[6]) for row in rows)


@pytest.mark.parametrize("subset", SUBSETS)
async def test_half_moved_slot_gives_no_second_holder_and_calls_resume_after_the_move(
    redis_cluster: list[RedisServer], sharded_url: str, subset: str
) -> None:
    nodes = order_by_ownership(redis_cluster)
    with nodes[0].client() as admin:
        admin.set(f"{PREFIX}token", 41)  # a small counter, so that the clock cannot hide its loss
    async with contextlib.AsyncExitStack() as stack:
        holder, waiter, *rivals = [
            await stack.enter_async_context(holdfast.connect(url, ttl=600.0, timeout=60.0))
            for url in (sharded_url, sharded_url, *(each.url for each in nodes))
        ]
        assert await holder.acquire_lock("k")
        waiting = asyncio.create_task(waiter.acquire_lock("k", wait=60.0))
        await until(lambda: holder.read_lock("k"), lambda lock: lock.queue_length)
        assert not await rivals[0].acquire_lock("k")
        with hold_move(nodes, subset):
            tries = [asyncio.create_task(each.acquire_lock("k")) for each in rivals]
            free = asyncio.create_task(holder.acquire_lock("free"))
            for each in (*rivals, holder):
                body = {"session": "a" * 32, "request_id": 1, "key": "k"}
                with pytest.raises(NotSent, match="moving these keys"):
                    await raw_call(each._transport, "redis", "/locks/acquire", body, 60.0)
            assert not any(each.done() for each in (*tries, free, waiting))
        assert await asyncio.gather(free, *tries) == [True, False, False, False]
        assert [holder.grant_of(key).token for key in ("k", "free")] == [42, 43]
        assert await holder.release_lock("k")
        assert await waiting
        assert waiter.grant_of("k").token == 44


@pytest.mark.parametrize("subset", ["holder", "sessions", "all but the holder"])
async def test_readers_and_permits_move_with_the_slot_and_a_half_moved_one_grants_no_extra_permit(
    redis_cluster: list[RedisServer], sharded_url: str, subset: str
) -> None:
    nodes = order_by_ownership(redis_cluster)
    async with holdfast.connect(sharded_url, ttl=600.0, timeout=60.0) as client:
        permits = [client.semaphore("permits", 2, wait=60.0) for _ in range(3)]
        held = [await each.acquire() for each in permits[:2]]
        reader = await client.shared("read").acquire()
        waiting = asyncio.create_task(permits[2].acquire())
        await until(lambda: client.read_lock("permits"), lambda lock: lock.queue_length)
        with nodes[0].client() as admin:
            assert {key_slot(each.encode()) for each in admin.scan_iter()} == {SLOT}
        with hold_move(nodes, subset):
            body = {"session": "a" * 32, "request_id": 1, "key": "permits", "mode": "shared"}
            with pytest.raises(NotSent, match="moving these keys"):
                await raw_call(
                    client._transport, "redis", "/locks/acquire", body | {"limit": 2}, 60.0
                )
        lock = await client.read_lock("permits")
        assert [each.token for each in lock.holders] == [each.token for each in held]
        async with client.shared("read") as joined:
            assert joined.fence == reader.fence
        assert not waiting.done()
        await permits[0].release()
        assert (await waiting).token > held[1].token


def test_direct_calls_and_the_subscription_follow_the_slot(
    redis_cluster: list[RedisServer], sharded_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("holdfast.stores.redis.store.LISTEN_SECONDS", 0.05)
    nodes = order_by_ownership(redis_cluster)
    with (
        holdfast.connect_sync(sharded_url, ttl=600.0) as client,
        holdfast.connect_sync(sharded_url, ttl=600.0) as holder,
        mock.patch.object(
            LoopThread, "run_coroutine", autospec=True, side_effect=LoopThread.run_coroutine
        ) as on_loop,
    ):

        def is_served_by(node: RedisServer) -> bool:
            on_loop.reset_mock()
            assert client.acquire_lock("k")
            assert client.release_lock("k")
            with node.client() as admin:
                return not on_loop.called and len(admin.pubsub_channels()) == 2

        assert holder.acquire_lock("held")
        with nodes[0].client() as admin:
            block_until(
                lambda: not client.acquire_lock("held", wait=0.05) and admin.pubsub_channels()
            )
        block_until(lambda: is_served_by(nodes[0]))
        with hold_move(nodes, "all"):
            pass
        block_until(lambda: is_served_by(nodes[1]))


async def test_database_other_than_0_is_refused_by_name(sharded_url: str) -> None:
    async with holdfast.connect(sharded_url.removesuffix("0") + "1") as client:
        with pytest.raises(holdfast.Unsuitable, match="end the address with /0"):
            await client.acquire_lock("k")


@dataclass
class FakeNode:
    """A node that answers scripts with `errors` in turn, and then repeats the last one."""

    errors: list[str]
    url: str = ""

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while head := await reader.readline():
                words = [
                    await reader.readexactly(int((await reader.readline())[1:]) + 2)
                    for _ in range(int(head[1:]))
                ]
                if words[0].startswith(b"EVAL"):
                    writer.write(f"-{self.errors[0]}\r\n".encode())
                    self.errors = self.errors[1:] or self.errors
                else:
                    writer.write(b"+OK\r\n")


@pytest.fixture
async def fake(redis_server: RedisServer) -> AsyncIterator[FakeNode]:
    redis_server.empty()
    node = FakeNode([f"MOVED {SLOT} :{redis_server.port}"])
    async with await asyncio.start_server(node.serve, "127.0.0.1", 0) as server:
        node.url = f"redis://127.0.0.1:{server.sockets[0].getsockname()[1]}/0?protocol=2"
        yield node


@pytest.mark.parametrize("error", ["TRYAGAIN Multiple keys", "CLUSTERDOWN The cluster is down"])
async def test_transient_state_of_the_cluster_is_retried(fake: FakeNode, error: str) -> None:
    fake.errors[:0] = [error, error]
    async with holdfast.connect(fake.url) as client:
        assert await client.acquire_lock("k")


@pytest.mark.parametrize("fault", [Proxy.die, Proxy.freeze])
async def test_client_returns_to_the_given_address_when_the_followed_node_fails(
    fake: FakeNode,
    redis_server: RedisServer,
    monkeypatch: pytest.MonkeyPatch,
    fault: Callable[[Proxy], None],
) -> None:
    monkeypatch.setattr("holdfast.stores.connection.requester.TRY_SECONDS", 1.1)
    async with Proxy(redis_server.port) as first, holdfast.connect(fake.url, ttl=600.0) as client:
        fake.errors.insert(0, f"MOVED {SLOT} 127.0.0.1:{first.port}")
        assert await client.acquire_lock("k")
        fault(first)
        assert (await client.read_lock("k")).holders


@pytest.mark.parametrize(
    ("target", "node"),
    [
        ("b-1.example:2", ("b-1.example", 2)),
        (":2", ("a.example", 2)),
        ("::1:2", ("::1", 2)),
        ("[::1]:2", ("::1", 2)),
        ("?:2", None),
    ],
)
def test_route_reads_each_form_of_a_redirection(target: str, node: tuple[str, int] | None) -> None:
    route = Route({"host": "a.example", "port": 1})
    assert route.follow(f"MOVED 1 {target}") is (node is not None)
    assert route.node == node


def test_route_tries_the_followed_node_again_when_the_given_address_is_dead() -> None:
    given, followed = ("a.example", 1), ("a.example", 2)
    route = Route({"host": "a.example", "port": 1})
    route.follow("MOVED 1 :2")
    for failed, expected in [(followed, given), (followed, given), (given, followed)]:
        route.leave(failed)
        assert route.node == expected
