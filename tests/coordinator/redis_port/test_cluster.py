"""Tests of the Redis port on real nodes: concurrent transactions, and what load balancers and operators see."""

from __future__ import annotations

import asyncio
import itertools
import json
import signal
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
import redis.asyncio

from holdfast.table.redis.redis_keys import VALUE_BYTES_MAX
from holdfast_jepsen.checker import transactions
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.workload import redis_transactions

pytestmark = pytest.mark.timeout(180)


def test_concurrent_transactions_on_several_keys_are_linearizable(cluster):
    history, numbers = [], itertools.count(1)

    def work(seed):
        rng, connection = Rng(seed, "transactions"), redis.Connection(port=cluster.ports[seed % 3])
        for _ in range(60):
            made, form = redis_transactions.draw(rng, next(numbers))
            requests = redis_transactions.encode(made, form)
            made.called = time.monotonic()
            connection.send_packed_command(connection.pack_commands(requests))
            replies = [connection.read_response() for _ in requests]
            if replies[-1] is not None:
                made.seen, made.returned = (
                    redis_transactions.decode(made, form, replies),
                    time.monotonic(),
                )
                history.append(made)
        connection.disconnect()

    with ThreadPoolExecutor(6) as threads:
        list(threads.map(work, range(6)))
    assert len(history) > 200
    assert transactions.check(history) == ("ok", "")


def test_a_loaded_script_runs_on_every_node(cluster):
    clients = [redis.Redis(port=port) for port in cluster.ports]
    digest = clients[0].script_load("return 'loaded elsewhere'")
    assert [each.evalsha(digest, 0) for each in clients] == [b"loaded elsewhere"] * 3
    for each in clients:
        each.close()


def test_pipelined_commands_are_batched_into_shared_raft_entries(cluster):
    def count_entries():
        with urllib.request.urlopen(f"{cluster.endpoints.split(',')[0]}/v1/cluster") as response:  # noqa: S310 - our node
            return json.load(response)["applied_index"]

    with (
        redis.Redis(port=cluster.ports[0], db=7) as client,
        client.pipeline(transaction=False) as pipeline,
    ):
        for number in range(1_000):
            pipeline.set(f"pipelined/{number}", 1, nx=True, ex=600)
        before = count_entries()
        assert pipeline.execute() == [True] * 1_000
        assert count_entries() - before < 200
        assert client.delete(*client.keys("pipelined/*")) == 1_000


async def ask(port, *words):
    """Send one inline command without a client library's retries, and return the start of the reply."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(" ".join(words).encode() + b"\r\n")
    reply = await reader.read(4_096)
    writer.close()
    await writer.wait_closed()
    return reply


async def find_redis_findings(local):
    command = ("-m", "holdfast", "doctor", "--json", "--endpoints", local.endpoints)
    process = await asyncio.create_subprocess_exec(
        sys.executable, *command, stdout=asyncio.subprocess.PIPE
    )
    output = (await process.communicate())[0].decode()
    return [
        each["seen"] for each in json.loads(output)["findings"] if each["check"].startswith("redis")
    ]


async def test_dbs_sharing_one_keyspace_raise_a_warning_and_quorum_loss_gives_loading_error(
    new_cluster,
):
    async with new_cluster(redis=True, settings="redis_databases: shared") as local:
        ports = [int(address.rpartition(":")[2]) for address in local.redis.values()]
        for database, expected in ((1, True), (2, None)):
            async with redis.asyncio.Redis(port=ports[database], db=database) as client:
                assert await client.set("k", "me", nx=True) is expected
        assert await find_redis_findings(local) == [
            "Redis databases 1, 2 are in use and share one set of locks"
        ]

        assert await ask(ports[0], "PING") == b"+PONG\r\n"
        assert b"role:master\r\n" in await ask(ports[0], "INFO")
        for name in local.names[1:]:
            await local.kill(name, signal.SIGKILL)
        ping, info = await asyncio.gather(ask(ports[0], "PING"), ask(ports[0], "INFO"))
        assert ping.startswith(b"-LOADING")
        assert (b"role:master" in info, b"loading:1" in info) == (False, True)


def test_largest_values_from_concurrent_clients_reach_every_node(cluster):
    def write(number):
        with redis.Redis(port=cluster.ports[number % 3], db=8, socket_timeout=60) as client:
            return client.set(f"large/{number}", bytes([number]) * VALUE_BYTES_MAX)

    with ThreadPoolExecutor(6) as threads:
        assert all(threads.map(write, range(6)))
    names = [f"large/{number}" for number in range(6)]
    for port in cluster.ports:
        with redis.Redis(port=port, db=8, socket_timeout=60) as client:
            assert client.mget(names) == [bytes([number]) * VALUE_BYTES_MAX for number in range(6)]
