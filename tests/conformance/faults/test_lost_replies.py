"""Tests that no store reports an unknown outcome as a refusal when the connection breaks during a request."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

import pytest

import holdfast
from kit.mysql import SERVERS
from kit.proxy import Proxy
from kit.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

    Clients = Callable[..., holdfast.AsyncClient]
    IsFree = Callable[[str], Awaitable[None]]

pytestmark = pytest.mark.timeout(90)

DECIDES = {
    "postgres": b"COMMIT\0",
    "mysql": b"COMMIT",
    "mariadb": b"COMMIT",
    "redis": b"EVALSHA",
    "cluster": b"",  # frames are masked: the next one, and nothing else is asked then
    "plain": b"/v1/locks/acquire",
}
"""What the client sends when an acquire takes effect."""
PATIENCE_SECONDS = 1.5


@pytest.fixture
async def proxied(address: str) -> AsyncIterator[tuple[Proxy, str]]:
    """Yield a proxy in front of the store, or of one cluster node, and the store's address through that proxy."""
    first = address.split(",")[0]
    match = re.search(r"127\.0\.0\.1:(\d+)", first)
    if match is None:
        pytest.fail(f"the proxy knows servers on 127.0.0.1 only, not {first}")
    first += "?ssl_disabled=true" * first.startswith(tuple(SERVERS))  # the proxy reads the requests
    async with Proxy(int(match[1])) as proxy:
        yield proxy, first.replace(match[0], f"127.0.0.1:{proxy.port}")


async def takes(client: holdfast.AsyncClient, key: str) -> bool:
    """Call `acquire_lock`, retrying if the client's short timeout runs out on a busy machine, and return the result."""
    undecided = (holdfast.Unreachable, holdfast.UnknownOutcome)
    return await until(lambda: client.acquire_lock(key), lambda _: True, ignoring=undecided)


async def test_acquire_retried_after_lost_response_is_granted_once(
    proxied: tuple[Proxy, str], clients: Clients, store: str, key: str
) -> None:
    proxy, address = proxied
    client, looker = clients(address), clients()
    assert await client.acquire_lock(f"{key}/warm")
    proxy.lose_reply_to(DECIDES[store])
    assert await client.acquire_lock(key)
    assert proxy.lost == 1
    grant = client.grant_of(key)
    assert grant is not None
    assert grant.previous is None  # a second execution would have found the first
    assert [each.token for each in (await looker.read_lock(key)).holders] == [grant.token]
    assert await client.release_lock(key)
    assert not (await looker.read_lock(key)).holders


async def test_release_retried_after_lost_response_succeeds(
    proxied: tuple[Proxy, str], clients: Clients, store: str, key: str
) -> None:
    proxy, address = proxied
    client = clients(address)
    assert await client.acquire_lock(key)
    proxy.lose_reply_to({**DECIDES, "plain": b"/v1/locks/release"}[store])
    assert await client.release_lock(key)
    assert proxy.lost == 1


async def test_acquire_with_lost_response_raises_unknown_outcome_and_its_lock_expires_with_session(
    proxied: tuple[Proxy, str], clients: Clients, store: str, key: str
) -> None:
    proxy, address = proxied
    client = clients(address, ttl=4.0, timeout=PATIENCE_SECONDS)
    await until(lambda: takes(client, f"{key}/warm"))
    proxy.lose_reply_to(DECIDES[store], then_dead=True)
    with pytest.raises(holdfast.UnknownOutcome):
        await client.acquire_lock(key)
    assert proxy.lost == 1
    async with clients().lock(key, wait=30.0) as grant:
        assert grant.previous is not None
        assert grant.previous.ended == "expired"
    proxy.revive()  # so that closing the client takes no time


async def test_client_cancels_an_acquire_with_unknown_outcome_once_the_store_is_reachable_again(
    proxied: tuple[Proxy, str], clients: Clients, store: str, key: str, is_free: IsFree
) -> None:
    proxy, address = proxied
    client = clients(address, ttl=30.0, timeout=PATIENCE_SECONDS)
    await until(lambda: takes(client, f"{key}/warm"))
    proxy.lose_reply_to(DECIDES[store], then_dead=True)
    with pytest.raises(holdfast.UnknownOutcome):
        await client.acquire_lock(key)
    proxy.revive()
    await is_free(key)
    assert await takes(client, key)


async def test_unreachable_store_raises_unreachable_and_grants_nothing(
    proxied: tuple[Proxy, str], clients: Clients, key: str
) -> None:
    proxy, address = proxied
    proxy.stop_listening()
    with pytest.raises(holdfast.Unreachable):
        await clients(address, timeout=PATIENCE_SECONDS).acquire_lock(key)
    assert not (await clients().read_lock(key)).holders
