"""The longest turn of a node's event loop under the largest request of each kind: the time for which it hears no heartbeat.

    python bench/in_process/loop_turns.py --locks 100000

Rule: CPU time of the loop's thread, so that a busy machine spoils nothing. The node, its lock table and its HTTP side are the real
ones; the log is a scripted one in memory, and each turn of the loop applies what is there. The client is a thread of its own.
"""

from __future__ import annotations

import argparse
import asyncio
import http.client
import json
import time
from typing import Any

from holdfast.table.limits.definitions import Limits
from holdfast.table.operations import Acquire, Entry, OpenSession, Origin, Terms
from holdfast_coordinator.http import start_http
from holdfast_coordinator.node.node import Node
from holdfast_coordinator.server import boot_time_ns
from holdfast_jepsen.doubles.scripted_engine import ScriptedLog

HOLDER, READER, DAY_MS = "h" * 32, "r" * 32, 24 * 3600 * 1000
ACQUIRE = "/v1/locks/acquire"
READERS = 3_000


class Loop:
    """One node, and the longest turn since `longest` was set to 0."""

    def __init__(self) -> None:
        self.log = ScriptedLog()
        self.node = Node(
            "n1",
            lambda node: self.log.attach_host("n1", node),
            clock_ns=boot_time_ns,
            limits=Limits(),
            cluster="bench",
            members={"n1": ("http", "raft")},
            session_ref_key=b"bench",
        )
        self.log.elect("n1")
        self.longest = 0.0

    async def turn(self) -> None:
        before = time.thread_time()
        while True:
            self.log.deliver_append_and_apply()
            await asyncio.sleep(0)
            now = time.thread_time()
            self.longest, before = max(self.longest, now - before), now

    def fill(self, count: int) -> None:
        machine = self.node.machine
        shared = Terms("shared")
        asked = [OpenSession(HOLDER, DAY_MS), OpenSession(READER, DAY_MS)]
        asked += [Acquire((f"k/{n:07}",), HOLDER) for n in range(count)]  # type: ignore[misc]
        asked += [Acquire(("read",), READER, terms=shared) for _ in range(READERS)]  # type: ignore[misc]
        for sequence, operation in enumerate(asked, 1):
            machine.apply(Entry(1, 0, ((Origin("x", 1, sequence), operation),), level=3))


def ask(port: int, method: str, path: str, body: Any = None) -> int:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=120)
    data = None if body is None else json.dumps(body)
    connection.request(method, path, data, {"Content-Type": "application/json"})
    answer = connection.getresponse()
    answer.read()
    connection.close()
    return answer.status


async def measure(locks: int) -> dict[str, tuple[int, float]]:
    """To each kind of request its status and the longest turn, in milliseconds."""
    found = {}
    loop = Loop()
    loop.fill(locks)
    server = await start_http(loop.node, "127.0.0.1", 0)
    turning = asyncio.create_task(loop.turn())
    refused = {"key": "read", "session": HOLDER, "request_id": 1}
    requests = [
        ("a page of a listing", "GET", "/v1/locks?limit=1000", None),
        ("an explanation", "GET", "/v1/locks/explain?key=read", None),
        ("a history", "GET", "/v1/history?key=read&limit=1000", None),
        ("an export", "GET", "/v1/history/export", None),
        ("the metrics", "GET", "/metrics", None),
        ("an acquire of a key with 3,000 readers", "POST", ACQUIRE, refused),
        ("the end of a session with all locks", "POST", "/v1/sessions/close", {"session": HOLDER}),
    ]
    await asyncio.to_thread(ask, server.port, "GET", "/healthz")
    for name, method, path, body in requests:
        loop.longest = 0.0
        status = await asyncio.to_thread(ask, server.port, method, path, body)
        found[name] = status, loop.longest * 1000
        print(f"{name:42} {status}  {loop.longest * 1000:7.1f} ms")
    turning.cancel()
    await server.close()
    return found


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--locks", type=int, default=100_000)
    asyncio.run(measure(parser.parse_args().locks))
