"""Tests that the watcher limit counts each of the watches that arrive in one frame."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgpack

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
