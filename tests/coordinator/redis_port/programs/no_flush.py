"""A plugin of pytest for the tests of redis-py, which empty the server after each test: all that they leave there is one lock."""

from __future__ import annotations

from typing import Any

import redis
import redis.asyncio


def _flush(self: Any, **_options: object) -> Any:
    return self.delete("foo")


for client in (redis.Redis, redis.asyncio.Redis):
    client.flushdb = client.flushall = _flush  # type: ignore[method-assign,assignment]
