"""Measure the Redis port's limits on three local nodes: memory per key, pipelining, and the longest pause that a request causes.

python bench/redis_keys.py [--keys 900000]
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import statistics
import tempfile
import time
from pathlib import Path

import redis

from holdfast_coordinator.local_cluster import LocalCluster

ROUNDS = 5
PIPELINE_ROUNDS = 31

SLOW_REQUESTS = {
    "endless loop": ("EVAL", "while true do end", 0),
    "endless commands": ("EVAL", "while true do redis.call('get', 'k') end", 0),
    "endless patterns": ("EVAL", "while true do string.find(('a'):rep(1900), '.-b') end", 0),
    "long comparisons": ("EVAL", "local s = ('\\0'):rep(5e5) s = s .. s while s <= s do end", 0),
    "long quoting": ("EVAL", "local s = ('\\0'):rep(2e5) while true do string.format('%q', s) end", 0),
    "KEYS *": ("KEYS", "*"),
    "KEYS prefix": ("KEYS", "none:*"),
    "SCAN": ("SCAN", 0, "COUNT", 100_000),
}  # fmt: skip


def read_resident_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * 4_096


def time_longest_pause(busy: redis.Connection, other: redis.Connection, request: tuple) -> float:
    """Return the longest time that PING takes on one connection while a request runs on another."""
    busy.send_command(*request)
    longest = 0.0
    while not longest or not busy.can_read():
        began = time.perf_counter()
        other.send_command("PING")
        other.read_response()
        longest = max(longest, time.perf_counter() - began)
    with contextlib.suppress(redis.ResponseError):  # most of these requests are refused
        busy.read_response()
    return longest


def time_thousand_sets(connections: list[redis.Connection], tag: str) -> float:
    began = time.perf_counter()
    for number in range(1_000):
        request = ("SET", f"{tag}/{number}", 1, "NX", "EX", 1)
        connections[number % len(connections)].send_command(*request)
    for number in range(1_000):
        connections[number % len(connections)].read_response()
    return time.perf_counter() - began


def measure(port: int, pid: int, keys: int) -> None:
    client = redis.Redis(port=port, socket_timeout=60)
    before = read_resident_bytes(pid)
    for first in range(0, keys, 5_000):
        pipeline = client.pipeline(transaction=False)
        for number in range(first, min(keys, first + 5_000)):
            pipeline.set(f"payments/seen/{number:026}", f"{number:032}", nx=True, ex=86_400)
        pipeline.execute()
    print(
        f"{keys:,} keys: {(read_resident_bytes(pid) - before) / keys:.0f} bytes of resident memory each"
    )

    connections = [redis.Connection(port=port) for _ in range(50)]
    for name, request in SLOW_REQUESTS.items():
        pauses = [time_longest_pause(*connections[:2], request) for _ in range(ROUNDS)]
        print(f"{name}: the longest pause is {statistics.median(pauses) * 1000:.0f} ms")

    times = [
        [time_thousand_sets(connections[:count], f"{turn}/{count}") for count in (1, 50)]
        for turn in range(PIPELINE_ROUNDS + 1)
    ]
    one, many = (statistics.median(each) for each in zip(*times[1:], strict=True))
    print(f"1,000 SETs: {one:.3f} s on one connection, {many:.3f} s on 50; ratio {one / many:.2f}")


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=900_000)
    keys = parser.parse_args().keys
    with tempfile.TemporaryDirectory() as name:
        async with LocalCluster(Path(name), redis=True) as cluster:
            port = int(cluster.redis["n1"].rpartition(":")[2])
            await asyncio.to_thread(measure, port, cluster.pid("n1"), keys)


if __name__ == "__main__":
    asyncio.run(main())
