"""Tests that Redis keys written by earlier versions are still read correctly. `tools/redis_fixture.py` saves them."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import redis

import holdfast
from holdfast.stores.fence_recovery import FOLLOWS_CLOCK_FROM
from holdfast.stores.redis.functions import PREFIX
from holdfast_jepsen.raw_calls import RawResponse, raw_call

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

FIXTURES = Path(__file__).parents[2] / "fixtures" / "redis"
KEEPER, WAITER, MORTAL, CLOSED, SHARER = (letter * 32 for letter in "abcde")
"""The sessions of the fixture."""


def put_back(server: redis.Redis, kept: dict[str, Any]) -> None:
    """Restore the saved keys into Redis, shifting their timestamps by the time that has passed since they were saved."""
    seconds, microseconds = server.time()
    later_ms = seconds * 1000 + microseconds // 1000 - kept["written_at_ms"]
    for name, key in kept["keys"].items():
        value = key["value"]
        match key["type"]:
            case "string":
                server.set(name, value, px=key["ttl_ms"] or None)
            case "hash":
                if "deadline" in value:
                    value["deadline"] = str(int(value["deadline"]) + later_ms)
                server.hset(name, mapping=value)
            case "set":
                server.sadd(name, *value)
            case "zset":
                has_times = name.startswith((f"{PREFIX}deadlines", f"{PREFIX}sr:!group-"))
                by = later_ms if has_times else 0
                server.zadd(name, {member: score + by for member, score in value})


@pytest.fixture(params=sorted(each.stem for each in FIXTURES.glob("*.json")))
def kept(request: pytest.FixtureRequest, redis_url: str) -> dict[str, Any]:
    """Load an earlier version's saved keys into Redis, and return the fixture with the responses that the version got."""
    read: dict[str, Any] = json.loads((FIXTURES / f"{request.param}.json").read_text())
    with redis.Redis.from_url(redis_url, decode_responses=True) as server:
        put_back(server, read)
    return read


@pytest.fixture
async def client(redis_url: str) -> AsyncIterator[holdfast.AsyncClient]:
    async with holdfast.connect(redis_url) as made:
        yield made


async def test_locks_taken_by_an_older_version_stay_held_and_can_be_released(
    kept: dict[str, Any], client: holdfast.AsyncClient
) -> None:
    one, several = kept["told"]["one"], kept["told"]["several"]
    lock = await client.read_lock("kept/one")
    assert [(each.token, each.owner) for each in lock.holders] == [(one["token"], "worker-a")]
    assert lock.queue_length == 1
    assert not await client.acquire_lock("kept/two")
    assert (await ask(client, "/sessions/renew", session=KEEPER)).status == 200
    released = await ask(client, "/locks/release", session=KEEPER, token=several["token"])
    assert released.status == 200
    async with client.lock(several["keys"]) as grant:
        assert set(grant.previous_by_key.values()) == {
            holdfast.Previous(several["token"], "released")
        }


async def test_waiter_queued_by_an_older_version_keeps_its_position(
    kept: dict[str, Any], client: holdfast.AsyncClient
) -> None:
    token = kept["told"]["one"]["token"]
    await ask(client, "/locks/release", session=KEEPER, token=token)
    assert not await client.acquire_lock("kept/one")
    asked = {"session": WAITER, "request_id": 2, "key": "kept/one", "wait_ms": 1000}
    granted = await ask(client, "/locks/acquire", **asked)
    assert granted.body["previous"] == {"token": token, "ended": "released"}


async def test_acquire_retried_after_an_upgrade_gets_the_response_stored_by_the_older_version(
    kept: dict[str, Any], client: holdfast.AsyncClient
) -> None:
    asked = {"session": KEEPER, "request_id": 2, "key": "kept/one", "context": "message 7"}
    repeated = await ask(client, "/locks/acquire", **asked)
    assert repeated.body["token"] == kept["told"]["one"]["token"]
    refused = await ask(client, "/locks/acquire", session=WAITER, request_id=1, key="kept/one")
    assert refused.body["code"] == kept["told"]["refused"]["code"] == "held"


@pytest.mark.parametrize("ended", ["expired", "closed", "released"])
async def test_grant_after_an_upgrade_reports_the_previous_holder_and_gets_a_higher_token(
    kept: dict[str, Any], client: holdfast.AsyncClient, ended: str
) -> None:
    """A small counter must continue by one, because a jump could overflow the columns in which applications store tokens."""
    last = int(kept["keys"][f"{PREFIX}token"]["value"])
    before = kept["told"][ended]["token"]
    async with client.lock(f"kept/{ended}") as grant:
        how = "expired" if ended == "expired" else "released"
        assert grant.previous == holdfast.Previous(before, how)
        assert grant.fence > last
        assert grant.fence == last + 1 or last >= FOLLOWS_CLOCK_FROM


@pytest.mark.parametrize("kept", ["0.6.0", "0.7.0", "0.8.0"], indirect=True)
async def test_saved_force_and_note_are_still_reported(
    kept: dict[str, Any], client: holdfast.AsyncClient
) -> None:
    forced = kept["told"]["forced"]
    renewed = await ask(client, "/sessions/renew", session=KEEPER)
    assert renewed.body["forced"] == forced["released"]
    async with client.lock("kept/forced") as grant:
        assert grant.previous.floor == forced["floor"]
    assert (await client.read_lock("kept/one")).holders[0].context == "message 7"


async def test_shared_requests_respect_the_holds_the_queue_and_the_ends_that_an_older_version_stored(
    kept: dict[str, Any], client: holdfast.AsyncClient
) -> None:
    with pytest.raises(holdfast.NotAcquired):
        await client.shared("kept/two").acquire()
    await ask(client, "/locks/release", session=KEEPER, token=kept["told"]["one"]["token"])
    with pytest.raises(holdfast.NotAcquired):  # the key is free, but the older waiter comes first
        await client.shared("kept/one").acquire()
    async with client.semaphore("kept/expired", 2) as permit:
        assert permit.previous == holdfast.Previous(kept["told"]["expired"]["token"], "expired")
    [holder] = (await client.read_lock("kept/two")).raw["holders"]
    assert (holder["mode"], holder["ttl_ms"]) == ("exclusive", 86_400_000)


@pytest.mark.parametrize("kept", ["0.8.0"], indirect=True)
async def test_saved_readers_and_permits_stay_held_and_can_be_joined_and_released(
    kept: dict[str, Any], client: holdfast.AsyncClient
) -> None:
    told = kept["told"]
    assert (await ask(client, "/sessions/renew", session=SHARER)).status == 200
    readers = (await client.read_lock("kept/read")).holders
    assert [(each.owner, each.context) for each in readers] == [
        ("worker-a", None),
        ("worker-e", "report"),
    ]
    async with client.shared("kept/read") as joined:
        assert joined.fence == told["first reader"]["token"]
    with pytest.raises(holdfast.NotAcquired):
        await client.semaphore("kept/permits", 2).acquire()
    await ask(client, "/sessions/close", session=KEEPER)
    assert not await client.is_locked("kept/read too")
    async with client.semaphore("kept/permits", 2) as permit:
        holders = (await client.read_lock("kept/permits")).holders
        assert [each.token for each in holders] == [told["second permit"]["token"], permit.token]


async def test_a_session_that_ended_cannot_be_opened_again(
    kept: dict[str, Any], client: holdfast.AsyncClient
) -> None:
    """The Redis store must refuse to reopen a client session that has expired or was closed.

    Otherwise a delayed retry of the original request to open it would create a session that no client renews.
    """
    assert kept
    for session in (MORTAL, CLOSED):
        again = await ask(client, "/sessions", session=session, ttl_ms=1000)
        assert again.body["code"] == "session_expired"


async def ask(client: holdfast.AsyncClient, path: str, **body: Any) -> RawResponse:
    """Send a raw request through the client's transport, because the client does not own the fixture's sessions."""
    return await raw_call(client._transport, "redis", path, body, 20.0)
