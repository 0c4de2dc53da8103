"""Tests of the watcher limit: it counts each watch of a frame, and it sets the period of heartbeats."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgpack
import pytest

from holdfast.protocol import stream_wire as numbers
from holdfast_coordinator.config import HttpLimits

if TYPE_CHECKING:
    from collections.abc import Callable


async def test_watches_beyond_the_watcher_limit_are_refused_even_if_sent_in_one_frame(
    serve: Callable[..., Any], node: Any
) -> None:
    caller = await serve(node, http_limits=HttpLimits(watchers_max=5))
    for _ in range(2):
        async with caller.http.ws_connect(caller.url + numbers.STREAM_PATH) as socket:
            await socket.send_bytes(msgpack.packb([[numbers.WATCH, n] for n in range(1, 17)]))
            told: list[Any] = []
            while len([each for each in told if each[1]]) < 16:
                told += msgpack.unpackb(await socket.receive_bytes(timeout=10.0))
        kinds = [each[0] for each in told if each[1]]
        assert (kinds.count(numbers.WATCH), kinds.count(numbers.REFUSED)) == (5, 11)


@pytest.mark.parametrize(
    ("watchers_max", "heartbeat_ms"),
    [(5, 1_500), (3_000, 1_500), (10_000, 5_000), (99_000, 10_000)],
)
async def test_heartbeat_period_grows_with_a_high_watcher_limit(
    serve: Callable[..., Any], node: Any, watchers_max: int, heartbeat_ms: int
) -> None:
    caller = await serve(node, http_limits=HttpLimits(watchers_max=watchers_max))
    async with caller.http.ws_connect(caller.url + numbers.STREAM_PATH) as socket:
        hello, *_ = msgpack.unpackb(await socket.receive_bytes(timeout=10.0))
    assert hello[2]["heartbeat_ms"] == heartbeat_ms
