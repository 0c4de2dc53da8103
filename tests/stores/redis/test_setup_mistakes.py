"""Tests of the Redis store with the ACL that the manual lists, with less than that, and with wrong addresses."""

from __future__ import annotations

import asyncio
import contextlib
import re
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from redis.asyncio import Connection

import holdfast
from holdfast.stores.redis.scripts import SCRIPTS
from holdfast_jepsen.servers.redis import RedisServer
from kit.proxy import Proxy
from kit.raw import Raw
from kit.redis import shift_deadlines
from kit.waiting import until

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

PAGE = Path(__file__).parents[3] / "docs" / "operations" / "redis.md"
LISTED = PAGE.read_text().partition("## Access rights")[2].split("```")[1].split()[1:]
SCRIPTED = set(re.findall(r"(?:call|refusal_of)\('([A-Z]+)'", "".join(SCRIPTS.values())))

EARLIER_KEYS = "nothing token number deadlines es inuse ended horizon s:* s[hrw]:* es:* [rkqw]:*"
ONLY_EARLIER_KEYS = " ~{holdfast}:".join(["resetkeys", "", *EARLIER_KEYS.split()])
"""The ACL rules that allow only the kinds of keys that 0.5.0 used."""


@pytest.fixture
def set_user(redis_server: RedisServer) -> Iterator[Callable[..., str]]:
    """Yield a function that gives a user the listed ACL followed by further rules, and returns the user's address."""
    redis_server.empty()
    with redis_server.client() as admin:

        def apply(rules: str = "") -> str:
            admin.execute_command("ACL SETUSER shop reset on >secret", *LISTED, *rules.split())
            return redis_server.url.replace("//", "//shop:secret@")

        yield apply
        admin.acl_deluser("shop")


async def hand_over(holder: holdfast.AsyncClient, waiter: holdfast.AsyncClient) -> None:
    assert await holder.acquire_lock("k")
    waiting = asyncio.create_task(waiter.acquire_lock("k", wait=30.0))
    await until(holder.list_locks, lambda page: page.locks[0].queue_length)
    assert await holder.release_lock("k")
    assert await waiting
    assert await waiter.release_lock("k")


def test_manual_lists_exactly_the_commands_in_use() -> None:
    listed = {each[1:].upper() for each in LISTED if each.startswith("+")}
    assert listed == SCRIPTED | {"EVAL", "EVALSHA", "INFO", "SELECT", "SUBSCRIBE"}


@pytest.mark.parametrize("rules", ["", "-select", "+@all -@dangerous +info"])
async def test_listed_acl_works_without_a_warning(
    set_user: Callable[..., str], caplog: pytest.LogCaptureFixture, rules: str
) -> None:
    url = set_user(rules)
    async with holdfast.connect(url) as holder, holdfast.connect(url) as waiter:
        await hand_over(holder, waiter)
    assert not [each for each in caplog.records if each.levelname == "WARNING"]


async def test_force_needs_only_the_kinds_of_keys_that_earlier_releases_used(
    set_user: Callable[..., str],
) -> None:
    async with holdfast.connect(set_user(ONLY_EARLIER_KEYS)) as client:
        with pytest.raises(holdfast.LockLost, match="operator"):
            async with client.lock("k"):
                await client.force_release("k", reason="hung", operator="olga")


@pytest.mark.parametrize("limit", [None, 2], ids=["readers", "permits"])
async def test_shared_holds_need_only_the_listed_commands_and_the_keys_of_earlier_releases(
    set_user: Callable[..., str], redis_server: RedisServer, limit: int | None
) -> None:
    """The holds wait, join, are renewed and listed, and end in each way. The server's log must show no denial in a script."""
    url = set_user(ONLY_EARLIER_KEYS)
    with redis_server.client() as admin:
        admin.acl_log_reset()
        async with holdfast.connect(url, ttl=600.0) as client:
            raw = Raw(client)
            sessions = [await raw.session(ttl) for ttl in (600.0, 600.0, 100.0)]

            async def share(session: str, **more: int) -> int:
                response = await raw.acquire(session, "k", mode="shared", limit=limit, **more)
                return response.body["token"]

            first = await share(sessions[0])
            await share(sessions[2])
            terms = {"mode": "shared", "limit": limit} if limit else {}
            waiting = asyncio.create_task(raw.acquire(sessions[1], "k", wait_ms=30_000, **terms))
            await until(client.list_locks, lambda page: page.locks[0].queue_length)
            assert (await raw.call("/sessions/renew", session=sessions[0])).status == 200
            shift_deadlines(admin, seconds=-200)
            assert (await raw.release(sessions[0], first)).status == 200
            assert (await raw.release(sessions[1], (await waiting).body["token"])).status == 200
            last = await share(sessions[0])
            assert (await client.force_release("k", reason="hung", operator="olga")).tokens == (
                last,
            )
            await share(sessions[0])
            assert (await raw.call("/sessions/close", session=sessions[0])).status == 200
            assert not await client.is_locked("k")
        assert [each for each in admin.acl_log() if each["context"] == "lua"] == []


async def test_each_missing_right_is_refused_by_name_before_anything_is_stored(
    set_user: Callable[..., str], redis_server: RedisServer
) -> None:
    commands = SCRIPTED - {"INFO", "PUBLISH", "ZRANGEBYLEX"} | {"EVAL", "EVALSHA"}
    cases = {f"-{each}": f"use {each}:|'{each.lower()}'" for each in commands} | {
        "resetkeys ~shop:*": "~{holdfast}:",
        "resetkeys ~{holdfast}: ~{holdfast}:[^q]*": "use {holdfast}:q:",
    }
    with redis_server.client() as admin:
        for rules, name in cases.items():
            async with holdfast.connect(set_user(rules)) as client:
                with pytest.raises(holdfast.NotAllowed, match=name):
                    await client.acquire_lock("k")
            assert not admin.keys(), rules


@pytest.mark.parametrize("rules", ["-info", "+@all -@dangerous"])
async def test_hidden_eviction_policy_is_refused_until_the_user_may_read_it(
    set_user: Callable[..., str], redis_server: RedisServer, rules: str
) -> None:
    """Calls with a time limit open sessions of their own at the same time, and none of them may skip the check."""
    async with holdfast.connect(set_user(rules)) as client:
        calls = [client.acquire_lock(key, max_hold=60.0) for key in "abc"]
        for error in await asyncio.gather(client.acquire_lock("k"), *calls, return_exceptions=True):
            assert isinstance(error, holdfast.Unsuitable)
            assert re.search(r"'info'.*Add \+info.*\?assume_safe=true", str(error))
            assert "secret" not in str(error)
        with redis_server.client() as admin:
            assert not admin.keys()
        set_user()
        assert await client.acquire_lock("k")


async def test_address_vouches_for_a_hidden_policy_but_not_for_one_that_evicts(
    set_user: Callable[..., str], redis_server: RedisServer, caplog: pytest.LogCaptureFixture
) -> None:
    url = f"{set_user('-info')}?assume_safe=true"
    async with holdfast.connect(url) as holder, holdfast.connect(url) as waiter:
        await hand_over(holder, waiter)
    assert not [each for each in caplog.records if each.levelname == "WARNING"]
    set_user()
    with redis_server.client() as admin:
        admin.config_set("maxmemory-policy", "allkeys-lru")
        try:
            async with holdfast.connect(url) as client:
                with pytest.raises(holdfast.Unsuitable, match="allkeys-lru"):
                    await client.acquire_lock("k")
        finally:
            admin.config_set("maxmemory-policy", "noeviction")


async def test_info_without_the_policy_is_refused(
    set_user: Callable[..., str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client asks for another section, which stands in for a managed service that leaves out the field."""
    send = Connection.send_command

    async def ask_for_cpu(connection, *command, **options):
        await send(connection, *(("INFO", "cpu") if command[0] == "INFO" else command), **options)

    monkeypatch.setattr(Connection, "send_command", ask_for_cpu)
    async with holdfast.connect(set_user()) as client:
        with pytest.raises(holdfast.Unsuitable, match="no field maxmemory_policy"):
            await client.acquire_lock("k")


def test_no_script_needs_info_because_redis_cloud_forbids_that() -> None:
    sources = {name: each.replace("redis.pcall('INFO'", "") for name, each in SCRIPTS.items()}
    assert [name for name, source in sources.items() if "INFO" in source] == []


@pytest.mark.parametrize("rules", ["", "-info"])
async def test_lost_response_to_the_check_of_the_policy_changes_no_verdict(
    set_user: Callable[..., str], redis_server: RedisServer, rules: str
) -> None:
    async with Proxy(redis_server.port) as proxy:
        url = set_user(rules).replace(f":{redis_server.port}", f":{proxy.port}")
        proxy.lose_reply_to(b"memory")
        async with holdfast.connect(url) as client:
            if rules:
                with pytest.raises(holdfast.Unsuitable, match=r"\+info"):
                    await client.acquire_lock("k")
            else:
                assert await client.acquire_lock("k")
        assert proxy.lost == 1


async def test_right_that_only_a_listing_needs_stops_only_the_listing(
    set_user: Callable[..., str],
) -> None:
    async with holdfast.connect(set_user("-zrangebylex"), ttl=600.0) as client, client.lock("k"):
        with pytest.raises(holdfast.NotAllowed, match="ZRANGEBYLEX"):
            await client.list_locks()


async def test_waiter_does_not_wait_for_the_reconnection_of_a_failed_listener(
    set_user: Callable[..., str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("holdfast.stores.listener.RECONNECT_SECONDS", 0.01)
    url = set_user("resetchannels")
    async with holdfast.connect(url) as holder, holdfast.connect(url) as waiter:
        await hand_over(holder, waiter)
        listener = waiter._transport._store._listener
        await until(lambda: listener._task is None)
        monkeypatch.setattr(listener, "_listen", asyncio.Event().wait)
        assert not await asyncio.wait_for(listener.ensure_listening(), 60)


async def test_script_that_a_revoked_right_stops_halfway_has_an_unknown_outcome(
    set_user: Callable[..., str],
) -> None:
    async with holdfast.connect(set_user(), ttl=600.0) as client:
        assert await client.acquire_lock("k")
        assert await client.release_lock("k")
        set_user("-zrem")
        with pytest.raises(holdfast.UnknownOutcome) as raised:
            await client.acquire_lock("k")
        assert "ZREM" in str(raised.value.__cause__.__cause__)
        set_user()


@pytest.mark.parametrize("rules", ["resetchannels", "-publish", "-subscribe"])
async def test_client_without_channels_warns_once_and_stops_trying_while_nobody_waits(
    set_user: Callable[..., str],
    redis_server: RedisServer,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    rules: str,
) -> None:
    monkeypatch.setattr("holdfast.stores.listener.RECONNECT_SECONDS", 0.01)
    url = set_user(rules)
    async with holdfast.connect(url) as holder, holdfast.connect(url) as waiter:
        for _ in range(3):
            await hand_over(holder, waiter)
            await until(lambda: waiter._transport._store._listener._task is None)
        assert caplog.text.count("waiters poll") == 1
        set_user()
        await hand_over(holder, waiter)
        with redis_server.client() as admin:
            await until(lambda: len(admin.pubsub_channels()) == 2)
        set_user("resetchannels")
        await until(lambda: caplog.text.count("waiters poll") == 2)


@pytest.mark.usefixtures("redis_server")
@pytest.mark.parametrize(
    ("settings", "database", "named"),
    [
        (["--sentinel"], 0, "Sentinel"),
        (["--sentinel"], 1, "Sentinel"),
        (["--rename-command", "TIME", ""], 0, "disabled.*TIME"),
        (["--rename-command", "EVALSHA", ""], 0, "disabled.*EVALSHA.\\)$"),
        (["--rename-command", "INFO", ""], 0, "does not show its maxmemory-policy.*assume_safe"),
        ([], 99, "no database with this number"),
    ],
)
async def test_server_that_can_never_work_is_refused_by_name(
    settings: list[str], database: int, named: str
) -> None:
    with RedisServer(settings=settings) as server:
        async with holdfast.connect(f"redis://127.0.0.1:{server.port}/{database}") as client:
            with pytest.raises(holdfast.Unsuitable, match=named):
                await client.acquire_lock("k")


async def test_port_of_another_protocol_is_refused_at_once() -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
            await reader.read()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        url = f"redis://127.0.0.1:{server.sockets[0].getsockname()[1]}/0"
        async with holdfast.connect(url, timeout=600.0) as client, asyncio.timeout(30.0):
            with pytest.raises(holdfast.Unreachable, match="is not a Redis"):
                await client.acquire_lock("k")
