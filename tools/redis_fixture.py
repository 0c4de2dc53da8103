"""Write tests/fixtures/redis/NAME.json, which tests that later versions can read this version's Redis keys.

    python tools/redis_fixture.py NAME [--out tests/fixtures/redis]

Run it once for a release that changes the keys, and commit the output. It starts its own Redis server. For an earlier release,
run that release's own copy of this tool, with its source roots in PYTHONPATH. The file has:

    written_at_ms   the server's time of writing, to which the timestamps in the keys relate
    keys            each key with its type, value and remaining TTL
    told            the responses to the calls that wrote the keys
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
from pathlib import Path
from typing import Any, Final

import redis

from holdfast import wire
from holdfast.runtime.clock import BootClock
from holdfast.stores.address import create_store_transport, parse_store_address
from holdfast_jepsen.raw_calls import raw_call
from holdfast_jepsen.servers.redis import RedisServer

OUT: Final = Path(__file__).parents[1] / "tests" / "fixtures" / "redis"
DAY_MS: Final = 86_400_000
KEEPER, WAITER, MORTAL, CLOSED, SHARER = (letter * 32 for letter in "abcde")


async def written(url: str) -> dict[str, Any]:
    """Make every kind of call that stores data in Redis, and return the responses."""
    transport = create_store_transport(parse_store_address(url), BootClock(), lambda: 0.5)
    told: dict[str, Any] = {}

    async def ask(path: str, note: str = "", **body: Any) -> dict[str, Any]:
        answer = await raw_call(transport, "redis", path, body, 60.0)
        if note:
            told[note] = dict(answer.body)
        return dict(answer.body)

    async def acquire(session: str, number: int, *keys: str, note: str = "", **more: Any) -> int:
        named: dict[str, Any] = {"key": keys[0]} if len(keys) == 1 else {"keys": list(keys)}
        answer = await ask(
            "/locks/acquire", note, session=session, request_id=number, **named, **more
        )
        return int(answer.get("token", 0))

    await ask("/sessions", session=KEEPER, ttl_ms=DAY_MS, owner="worker-a")
    await ask("/sessions", session=WAITER, ttl_ms=DAY_MS)
    await ask("/sessions", session=MORTAL, ttl_ms=1000, owner="worker-c")
    await ask("/sessions", session=CLOSED, ttl_ms=DAY_MS)
    await ask("/sessions", session=SHARER, ttl_ms=DAY_MS, owner="worker-e")
    await acquire(MORTAL, 1, "kept/expired", note="expired")
    await acquire(CLOSED, 1, "kept/closed", note="closed")
    await ask("/sessions/close", session=CLOSED)
    token = await acquire(KEEPER, 1, "kept/released", note="released")
    await ask("/locks/release", session=KEEPER, token=token)
    await acquire(KEEPER, 2, "kept/one", note="one", context="message 7")
    await acquire(KEEPER, 3, "kept/größe", "kept/two", note="several")
    await acquire(KEEPER, 4, "kept/forced")
    await ask("/locks/force-release", "forced", key="kept/forced", reason="hung", operator="olga")
    await acquire(WAITER, 1, "kept/one", note="refused")
    await acquire(KEEPER, 5, "kept/read", "kept/read too", note="first reader", mode="shared")
    await acquire(SHARER, 1, "kept/read", note="second reader", mode="shared", context="report")
    await acquire(KEEPER, 6, "kept/permits", note="first permit", mode="shared", limit=2)
    await acquire(SHARER, 2, "kept/permits", note="second permit", mode="shared", limit=2)
    while (await ask("/locks/read", key="kept/expired"))["holders"]:
        pass  # poll until the lease expires; each read waits for the server
    waiting = asyncio.create_task(acquire(WAITER, 2, "kept/one", wait_ms=wire.WAIT_MS_MAX))
    while not (await ask("/locks/read", key="kept/one"))["queue_length"]:
        pass
    waiting.cancel()
    await asyncio.wait({waiting})
    await transport.aclose()
    return told


def dumped(client: redis.Redis) -> dict[str, Any]:
    """Return every Redis key with its type, value and remaining TTL."""
    readers: dict[str, Any] = {
        "string": client.get,
        "hash": client.hgetall,
        "set": lambda name: sorted(client.smembers(name)),
        "zset": lambda name: client.zrange(name, 0, -1, withscores=True),
    }
    kept = {}
    for name in sorted(client.scan_iter("*")):
        kind = client.type(name)
        kept[name] = {
            "type": kind,
            "value": readers[kind](name),
            "ttl_ms": max(client.pttl(name), 0),
        }
    return kept


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("name")
    parser.add_argument("--out", type=Path, default=OUT)
    options = parser.parse_args()
    with RedisServer() as server, server.client() as client:
        told = asyncio.run(written(server.url))
        seconds, microseconds = client.time()
        made = {
            "written_at_ms": seconds * 1000 + microseconds // 1000,
            "told": told,
            "keys": dumped(client),
        }
    options.out.mkdir(parents=True, exist_ok=True)
    text = json.dumps(made, indent=1, ensure_ascii=False, sort_keys=True)
    (options.out / f"{options.name}.json").write_text(text + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
