"""Tests that stream operations reach the node in the order in which their frames were sent."""

from __future__ import annotations

from typing import Any

import aiohttp
import msgspec

from holdfast.protocol import stream_wire
from kit.waiting import until


async def test_operations_are_submitted_in_the_order_they_were_sent(caller: Any, node: Any) -> None:
    sessions = [f"{number:032}" for number in range(300)]
    async with (
        aiohttp.ClientSession() as http,
        http.ws_connect(f"{caller.url}/v1/stream") as socket,
    ):
        at = 0
        for size in (1, 1, 120, 1, 1, 2, 100, 1, 60, 1, 1, 1, 10):
            entries = [
                (stream_wire.OPEN, 1 + at + number, sessions[at + number], 10_000)
                for number in range(size)
            ]
            await socket.send_bytes(msgspec.msgpack.encode(entries))
            at += size
            if size == 2:
                await socket.ping()
            if size == 100:
                await caller.get("/healthz")  # by then the node waits for more
        await until(lambda: len(node.submitted) >= at)
    assert [operation.session for operation in node.submitted] == sessions[:at]
