"""Tests of what an operator can do on every store: force a lock, and see the times and notes of its holders and waiters."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

import pytest

import holdfast
from kit.waiting import until

if TYPE_CHECKING:
    from .conftest import Raw

Clients = Callable[..., holdfast.AsyncClient]
QueueIs = Callable[[str, int], Awaitable[None]]
LONG_SECONDS = 3600.0
"""A lease that is not renewed, or a wait that does not end, during a test."""


async def force(
    client: holdfast.AsyncClient, key: str, token: int | None = None
) -> holdfast.Forced:
    return await client.force_release(key, reason="hung", operator="olga", token=token)


async def take(raw: Raw, session: str, *keys: str, **terms: object) -> int:
    return (await raw.acquire(session, *keys, **terms)).body["token"]


async def renew(raw: Raw, session: str) -> list[int]:
    """Renew a session, and return the tokens that are reported as forced."""
    return (await raw.call("/sessions/renew", session=session)).body["forced"]


async def read_tokens(client: holdfast.AsyncClient, key: str) -> list[int]:
    return [each.token for each in (await client.read_lock(key)).holders]


async def cycle(client: holdfast.AsyncClient, key: str, **options: object) -> holdfast.Grant:
    async with client.lock(key, **options) as grant:
        return grant


async def test_force_frees_all_keys_of_the_hold_and_tells_their_next_holders_the_floor(
    raw: Raw, key: str
) -> None:
    keys = [f"{key}/a", f"{key}/b"]
    token = await take(raw, await raw.session(), *keys)
    forced = await force(raw.client, keys[1])
    assert forced.tokens == (token,)
    assert not (await raw.client.list_locks(key)).locks
    for each in keys:
        grant = await cycle(raw.client, each)
        assert token < forced.floor < grant.fence
        assert grant.previous == holdfast.Previous(token, "forced", forced.floor)
        later = await cycle(raw.client, each)
        assert later.previous == holdfast.Previous(grant.token, "released")


async def test_force_wakes_the_waiter_of_another_key_of_the_hold(
    raw: Raw, clients: Clients, key: str, queue_is: QueueIs, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("holdfast.stores.waiting.POLL_FALLBACK_SECONDS", LONG_SECONDS)
    token = await take(raw, await raw.session(LONG_SECONDS), key, f"{key}/other")
    waiting = asyncio.create_task(cycle(clients(), key, wait=LONG_SECONDS))
    await queue_is(key, 1)
    forced = await force(raw.client, f"{key}/other")
    assert (await waiting).previous == holdfast.Previous(token, "forced", forced.floor)


async def test_repeated_force_returns_its_floor_and_spares_later_holders(
    raw: Raw, key: str
) -> None:
    session = await raw.session()
    await take(raw, session, key)
    first = await force(raw.client, key)
    await raw.release(session, first.tokens[0])
    await take(raw, session, key)
    second = await force(raw.client, key)
    await raw.call("/sessions/close", session=session)
    newest = await take(raw, await raw.session(), key)
    assert await force(raw.client, key, first.tokens[0]) == first
    assert await force(raw.client, key, second.tokens[0]) == second
    assert await read_tokens(raw.client, key) == [newest]


async def test_force_with_a_token_that_does_not_hold_the_key_ends_nothing(
    raw: Raw, key: str
) -> None:
    session = await raw.session()
    other_key = f"{key}/other"
    released = (await cycle(raw.client, key)).token
    forced_elsewhere = await take(raw, session, other_key)
    await force(raw.client, other_key)
    held_elsewhere = await take(raw, session, other_key)
    current = await take(raw, session, key)
    for token in (released, forced_elsewhere, held_elsewhere, current + 1):
        with pytest.raises(holdfast.Refused, match="not_held"):
            await force(raw.client, key, token)
    assert await read_tokens(raw.client, key) == [current]
    assert await read_tokens(raw.client, other_key) == [held_elsewhere]


async def test_force_of_a_free_key_is_refused_with_the_end_of_the_named_hold(
    raw: Raw, key: str
) -> None:
    request = {"key": key, "reason": "hung", "operator": "olga"}
    assert (await raw.call("/locks/force-release", **request)).body["code"] == "not_held"
    token = (await cycle(raw.client, key)).token
    refused = (await raw.call("/locks/force-release", token=token, **request)).body
    assert (refused["code"], refused["ended"]) == ("not_held", "released")


async def test_force_without_a_reason_is_refused(raw: Raw, key: str) -> None:
    token = await take(raw, await raw.session(), key)
    with pytest.raises(holdfast.BadRequest, match="reason"):
        await raw.client.force_release(key, reason="", operator="olga")
    assert await read_tokens(raw.client, key) == [token]


async def test_renewals_report_a_force_until_a_release_acknowledges_it(raw: Raw, key: str) -> None:
    session = await raw.session()
    token = await take(raw, session, key)
    await force(raw.client, key)
    successor = await take(raw, await raw.session(), key)
    for _ in range(2):
        assert await renew(raw, session) == [token]
    for _ in range(2):
        refused = (await raw.release(session, token)).body
        assert (refused["code"], refused["ended"]) == ("not_held", "forced")
        assert await renew(raw, session) == []
    assert await read_tokens(raw.client, key) == [successor]


async def test_repeated_acquire_of_a_forced_hold_is_refused(raw: Raw, key: str) -> None:
    session = await raw.session()
    await take(raw, session, key, request_id=1)
    await force(raw.client, key)
    refused = (await raw.acquire(session, key, request_id=1)).body
    assert (refused["code"], refused["ended"]) == ("not_held", "forced")


async def test_cancelled_grant_does_not_hide_a_force_from_the_next_holder(
    raw: Raw, key: str
) -> None:
    session = await raw.session()
    token = await take(raw, session, key, request_id=1)
    forced = await force(raw.client, key)
    await take(raw, session, key, request_id=2)
    await raw.cancel(session, 2)
    grant = await cycle(raw.client, key)
    assert grant.previous == holdfast.Previous(token, "forced", forced.floor)


@pytest.mark.slow
async def test_forced_holder_is_cancelled_and_keeps_its_other_lock(
    clients: Clients, key: str
) -> None:
    holder = clients(ttl=4.0)
    operator = clients()

    async def hang() -> None:
        async with holder.lock(key):
            await force(operator, key)
            await asyncio.Event().wait()

    async with holder.lock(f"{key}/other") as other:
        with pytest.raises(holdfast.LockLost, match="operator"):
            await hang()
        assert await read_tokens(operator, f"{key}/other") == [other.token]


def test_blocking_holder_learns_of_a_force_when_it_releases(address: str, key: str) -> None:
    with holdfast.connect_sync(address, ttl=LONG_SECONDS) as hf, hf.lock(f"{key}/other"):
        with pytest.raises(holdfast.LockLost, match="operator"), hf.lock(key):
            hf.force_release(key, reason="hung", operator="olga")
        assert hf.is_locked(f"{key}/other")


async def test_holders_and_waiters_show_their_own_times_and_notes(
    raw: Raw, clients: Clients, key: str, queue_is: QueueIs
) -> None:
    note = '7 8 "Zürich" %d'
    began_at = time.monotonic()
    session = await raw.session()
    token = await take(raw, session, key, context=note)
    await until(lambda: raw.client.read_lock(key), lambda lock: lock.holders[0].held >= 0.05)
    waiting = asyncio.create_task(
        raw.acquire(await raw.session(), key, context="export", wait_ms=20_000)
    )
    await queue_is(key, 1)
    await until(lambda: raw.client.read_lock(key), lambda lock: lock.waiters[0].waited >= 0.05)
    await renew(raw, session)

    (lock,) = (await raw.client.list_locks(key)).locks
    assert (lock.holders[0].context, lock.waiters[0].context) == (note, "export")
    assert 0.05 <= lock.waiters[0].waited < lock.holders[0].held < time.monotonic() - began_at + 1
    with pytest.raises(holdfast.NotAcquired) as refused:
        await cycle(clients(), key)
    assert refused.value.holders[0].context == note
    assert refused.value.holders[0].held >= 0.05

    await raw.release(session, token)
    await waiting
    assert (await raw.client.read_lock(key)).holders[0].context == "export"


async def test_hold_without_a_note_does_not_show_that_of_the_previous_hold(
    raw: Raw, key: str
) -> None:
    await cycle(raw.client, key, context="import")
    await take(raw, await raw.session(), key)
    assert (await raw.client.read_lock(key)).holders[0].context is None
