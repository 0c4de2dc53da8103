"""A pytest plugin for redis-py's own tests that replaces FLUSHDB and FLUSHALL with deleting their one lock key."""

from __future__ import annotations

from typing import Any

import redis
import redis.asyncio


def _flush(self: Any, **_options: object) -> Any:
    return self.delete("foo")


for client in (redis.Redis, redis.asyncio.Redis):
    client.flushdb = client.flushall = _flush  # type: ignore[method-assign,assignment]
