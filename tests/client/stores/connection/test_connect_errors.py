"""Tests of the errors and retries of a client that cannot reach its cluster."""

from __future__ import annotations

import asyncio
import socket
import threading
from typing import TYPE_CHECKING, Any

import pytest

import holdfast
from holdfast.stores.connection import resolver
from holdfast.stores.connection.transport import NotSent

if TYPE_CHECKING:
    from collections.abc import Iterator

CLOSED = ["http://127.0.0.1:1", "http://localhost:1"]


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, Any]]:
    """Fake DNS with a dict that maps each host name to an address, an error, or an event that blocks the lookup."""
    known: dict[str, Any] = {}
    real = socket.getaddrinfo

    def getaddrinfo(host: str, *arguments: Any, **keywords: Any) -> Any:
        found = known.get(host, host)
        if isinstance(found, threading.Event):
            found.wait(10)
            found = "127.0.0.1"
        if isinstance(found, Exception):
            raise found
        return real(found, *arguments, **keywords)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    yield known
    for each in known.values():
        if isinstance(each, threading.Event):
            each.set()


class Door:
    """A wrapper of a client's transport that makes every connection fail until `is_open` is set."""

    def __init__(self, client: Any) -> None:
        self.is_open = False
        self.knocks = 0
        self._transport = client._requester.transport
        self._send_once_and_classify = self._transport.send_once
        self._transport.send_once = self.send_once

    async def send_once(self, endpoint: str, request: Any, *, seconds: float) -> Any:
        self.knocks += 1
        if not self.is_open:
            raise NotSent("there is nobody", is_lasting=True, may_be_starting=True)
        return await self._send_once_and_classify(endpoint, request, seconds=seconds)


class TestNobodyThere:
    """Tests of a client that has never reached a node. The clock is manual, so an unintended wait hangs the test."""

    async def test_refused_connection_raises_unreachable_immediately(self, kit: Any) -> None:
        client = kit.client(urls=CLOSED)
        for ask in (client.acquire_lock("k"), client.status(), client.watch().begin()):
            with pytest.raises(holdfast.Unreachable, match=r"refused.*`holdfast up` starts"):
                await ask
        with pytest.raises(holdfast.Unreachable, match="refused"):
            await anext(client.export_history())

    async def test_https_to_http_node_fails_immediately_and_error_suggests_http_url(
        self, kit: Any
    ) -> None:
        async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await reader.read(1)
            writer.write(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n")
            writer.close()

        async with await asyncio.start_server(refuse, "127.0.0.1", 0) as server:
            port = server.sockets[0].getsockname()[1]
            client = kit.client(urls=[f"https://127.0.0.1:{port}"])
            for ask in (client.status(), anext(client.export_history())):
                with pytest.raises(holdfast.Unreachable, match=f"write http://127.0.0.1:{port}$"):
                    await ask
            (told,) = (await client.statuses()).values()
            assert f"write http://127.0.0.1:{port}" in str(told)

    async def test_error_for_remote_cluster_does_not_suggest_holdfast_up(
        self, kit: Any, names: dict[str, Any]
    ) -> None:
        names["n1.internal"] = "127.0.0.1"
        with pytest.raises(holdfast.Unreachable, match="refused") as told:
            await kit.client(urls=["http://n1.internal:1"]).status()
        assert "holdfast up" not in str(told.value)

    async def test_unknown_host_name_raises_unreachable(
        self, kit: Any, names: dict[str, Any]
    ) -> None:
        names["n1.internal"] = socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        with pytest.raises(holdfast.Unreachable, match=r"n1.internal:7601 .* not known"):
            await kit.client(urls=["http://n1.internal:7601"]).acquire_lock("k")

    async def test_waiting_acquire_waits_for_cluster_to_start(self, kit: Any) -> None:
        client = kit.client()
        door = Door(client)
        waiting = asyncio.create_task(client.acquire_lock("k", wait=5.0))
        await kit.drive(lambda: door.knocks > 3 * len(kit.cluster.urls))
        assert not waiting.done()
        door.is_open = True
        await kit.drive(waiting.done, by=0.01)
        assert await waiting is True

    async def test_waiting_acquire_raises_unreachable_at_timeout(self, kit: Any) -> None:
        client, began = kit.client(timeout=4.0), kit.clock.now()
        Door(client)
        waiting = asyncio.create_task(client.acquire_lock("k", wait=None))
        await kit.drive(waiting.done)
        with pytest.raises(holdfast.Unreachable):
            await waiting
        assert 4.0 <= kit.clock.now() - began < 5.0


async def test_previously_connected_client_retries_refused_connections_until_timeout(
    kit: Any,
) -> None:
    client = kit.client(timeout=3.0)
    await client.status()
    Door(client)
    began = kit.clock.now()
    asking = asyncio.create_task(client.status())
    await kit.drive(asking.done)
    with pytest.raises(holdfast.Unreachable, match="nobody"):
        await asking
    assert kit.clock.now() - began >= 2.0


async def test_dns_timeout_raises_unreachable_not_unknown_outcome(
    kit: Any, names: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the DNS lookup of a node times out, no request was sent, so the client must report the node as unreachable.

    The lookup continues in the background, and the next call must succeed once the name server answers.
    """
    monkeypatch.setattr(resolver, "DNS_TIMEOUT_SECONDS", 0.01)
    names["n1.internal"] = answered = threading.Event()
    url = kit.cluster.urls[0].replace("127.0.0.1", "n1.internal")
    client = kit.client(urls=[url], timeout=2.0)
    asking = asyncio.create_task(client.acquire_lock("k"))
    await kit.drive(asking.done)
    with pytest.raises(holdfast.Unreachable, match="no name server has answered"):
        await asking
    answered.set()
    asking = asyncio.create_task(client.acquire_lock("k"))
    await kit.drive(asking.done, by=0.0001)  # a thread looks the name up meanwhile
    assert await asking is True


@pytest.mark.parametrize("code", ["overloaded", "no_leader"])
async def test_full_or_read_only_store_error_is_not_retried(kit: Any, step: Any, code: str) -> None:
    client = kit.client()
    assert await client.acquire_lock("warm")
    kit.cluster.script("locks/acquire", step(refuse=code, extra={"lasting": True}))
    with pytest.raises(holdfast.Unreachable, match=f"it is {code}"):
        await client.acquire_lock("k")
    assert len(kit.cluster.calls("locks/acquire")) == 2
