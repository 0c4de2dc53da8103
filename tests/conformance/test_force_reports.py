"""Tests that every store tells what a force will free and has freed, and lists any number of holders."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from .test_operator_calls import force, take

if TYPE_CHECKING:
    from .conftest import Raw


@pytest.mark.parametrize("terms", [{}, {"mode": "shared"}], ids=["exclusive", "shared"])
async def test_read_and_force_name_the_other_keys_and_a_repeat_says_so(
    raw: Raw, key: str, terms: dict[str, str]
) -> None:
    others = [f"{key}/a", f"{key}/é b"]
    session = await raw.session()
    token = (await raw.acquire(session, key, *others, **terms)).body["token"]
    await take(raw, session, f"{key}/apart", **terms)
    (holder,) = (await raw.client.read_lock(key, holders_after=0)).raw["holders"]
    assert (holder["other_keys"], holder["ttl_ms"]) == (others, 60_000)
    assert (await raw.client.read_lock(key, holders_after=token)).holders == ()
    first, repeat = [await force(raw.client, key, token) for _ in range(2)]
    assert (first.other_keys, first.is_repeat) == (tuple(others), False)
    assert (repeat.floor, repeat.is_repeat) == (first.floor, True)
    assert (await raw.client.read_lock(key, holders_after=0)).holders == ()


async def test_pages_of_holders_list_each_one_once(raw: Raw, key: str) -> None:
    session = await raw.session()
    tokens = [await take(raw, session, key, mode="shared", limit=200) for _ in range(103)]
    first = await raw.client.read_lock(key, holders_after=0)
    rest = await raw.client.read_lock(key, holders_after=first.holders[-1].token)
    assert [each.token for each in first.holders + rest.holders] == tokens
    assert first.raw["holder_count"] == rest.raw["holder_count"] == 103
