"""Tests of who may call the console of a store, what a call may do, and how much work it causes."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path
from types import SimpleNamespace

import pytest
import sqlalchemy

from coordinator.console.store_scene import (
    REDIS,
    SQL_SERVERS,
    SQL_STORES,
    Workers,
    find_address,
    keep_in_gate,
    put_behind_proxy,
    serve,
    start_pause,
)
from holdfast.cli.store_console import calls
from holdfast.cli.store_console.access import LAUNCH_SECONDS, Access
from holdfast.cli.store_console.naming import name_store
from holdfast.runtime.clock import BootClock
from holdfast.stores.address import parse_store_address
from holdfast.stores.transport import StoreTransport
from kit.mysql import to_sqlalchemy_url
from kit.waiting import until

SAID = {"operator": "ada", "reason": "it hangs"}
POLLS = (
    ("console/status", {}),
    ("console/pause", {}),
    ("locks/top", {}),
    ("locks/read", {"key": "k"}),
    ("locks/wait-chain", {"key": "k"}),
)


@pytest.fixture
def store() -> str:
    return "sqlite"


@pytest.fixture
def address(request: pytest.FixtureRequest, store: str) -> str:
    return find_address(request, store)


@contextlib.contextmanager
def administer(address: str):
    engine = sqlalchemy.create_engine(to_sqlalchemy_url(address), isolation_level="AUTOCOMMIT")
    with engine.connect() as connection:
        yield connection
    engine.dispose()


async def create_store(address: str) -> None:
    async with Workers(address) as workers:
        await workers.hold("worker", "k")


async def test_call_needs_the_token_and_the_consoles_own_host_and_origin(address):
    await create_store(address)
    async with serve(address) as console:
        code = console.access.issue_launch_code()
        for headers, expected in (
            ({}, 200),
            ({"Origin": console.origin}, 200),
            ({"Host": "localhost:9", "Origin": "http://localhost:9"}, 200),  # as through ssh -L
            ({"Authorization": ""}, 401),
            ({"Authorization": "Bearer None"}, 401),
            ({"Authorization": "Bearer é"}, 401),
            ({"Authorization": f"Bearer {code}"}, 401),
            ({"Origin": "null"}, 403),
            ({"Origin": "http://127.0.0.1:9"}, 403),
            ({"Host": "other.example", "Origin": "http://other.example"}, 403),
            ({"Host": "localhost.example"}, 403),
        ):
            assert (await console.call("locks/top", **headers))[0] == expected, headers
        async with console.http.get(f"{console.origin}/ui/store.js") as answer:
            assert "locks.db" not in await answer.text()


def test_launch_code_works_once_and_expires():
    clock = SimpleNamespace(now=lambda: 0.0)
    access = Access(clock)
    used = f"Bearer {access.issue_launch_code()}"
    tries = ("Bearer wrong", used, used)
    assert list(map(access.redeem_launch_code, tries)) == [False, True, False]
    late = f"Bearer {access.issue_launch_code()}"
    clock.now = lambda: LAUNCH_SECONDS
    assert not access.redeem_launch_code(late)


@pytest.mark.parametrize(
    ("given", "name"),
    [
        ("postgresql://ann:secret@db:5432/shop?schema=locks", "postgresql://db:5432/shop?schema=locks"),
        ("postgres://ann:se@c/r?et@db/shop", "postgresql://db/shop"),
        ("postgresql://db:5432/shop?password=secret&sslpassword=secret", "postgresql://db:5432/shop"),
        ("postgresql://db/shop?password=se@cret", "postgresql://***"),
        ("postgresql://ann:sec?r=et@db/shop", "postgresql://***"),
        ("mysql://ann:s?e=c&host=ret@db/shop", "mysql://***"),
        ("postgresql:///shop?password=secret&host=/run/db", "postgresql:///shop?host=/run/db"),
        ("mysql://ann@db/shop?passwd=secret", "mysql://db/shop"),
        ("rediss://:secret@cache/2?pass%77ord=secret", "rediss://cache/2"),
        ("sqlite:////srv/a@b/locks.db", "sqlite:////srv/a@b/locks.db"),
    ],
)  # fmt: skip
def test_name_of_store_says_where_it_is_and_has_no_credentials(given, name):
    assert name_store(parse_store_address(given)) == name


async def test_process_refuses_changes_without_the_flag_and_a_force_without_a_token(address):
    async with Workers(address) as workers:
        token = await workers.hold("worker", "k")
        async with serve(address) as console:
            for path in ("locks/force-release", "locks/resolve"):
                assert (await console.call(path, {"key": "k", "token": token, **SAID}))[0] == 403
            assert (await console.call("closed/read", {"due": "doubts"}))[1]["field"] == "due"
        async with serve(address, can_change=True) as console:
            _, refusal = await console.call("locks/force-release", {"key": "k", **SAID})
            assert refusal["field"] == "token"
            assert (await console.call("locks/acquire", {"key": "other"}))[0] == 404
            assert (await console.call("locks/read", {"key": 5}))[0] == 400
            assert (await console.call("locks/read", {"key": "k" * 100_000}))[0] == 413
            _, lock = await console.call("locks/read", {"key": "k"})
            assert [each["token"] for each in lock["holders"]] == [token]


@pytest.mark.parametrize("store", keep_in_gate("postgres", SQL_SERVERS))
async def test_role_that_may_only_select_reads_everything_and_gets_a_refusal_for_a_force(
    store, address
):
    async with Workers(address) as workers:
        token = await workers.hold("worker", "k")
        url = sqlalchemy.make_url(address)
        role = f"viewer_{url.database[-12:]}"
        with administer(address) as connection:
            if store == "postgres":
                connection.exec_driver_sql(f"CREATE USER {role} PASSWORD 'secret'")
                connection.exec_driver_sql(f"GRANT SELECT ON ALL TABLES IN SCHEMA public TO {role}")
            else:
                connection.exec_driver_sql(f"CREATE USER {role} IDENTIFIED BY 'secret'")
                connection.exec_driver_sql(f"GRANT SELECT ON {url.database}.* TO {role}")
        limited = url.set(username=role, password="secret").render_as_string(False)  # noqa: S106 - made up
        async with serve(limited, can_change=True) as console:
            status, refusal = await console.call(
                "locks/force-release", {"key": "k", "token": token, **SAID}
            )
            assert (status, refusal["code"]) == (503, "store_unavailable")
            assert "secret" not in refusal["detail"]
            for path, body in (*POLLS, ("closed/read", {"by": "done"})):
                status, answer = await console.call(path, body)
                assert status == 200, answer
            assert (await console.call("locks/top"))[1]["locks"][0]["holder"]["token"] == token


async def test_schema_in_the_address_selects_the_store(postgres_url):
    async with Workers(f"{postgres_url}?schema=locks") as workers:
        await workers.hold("worker", "k")
        async with serve(workers.address) as console:
            assert [each["key"] for each in (await console.call("locks/top"))[1]["locks"]] == ["k"]
        async with serve(f"{postgres_url}?schema=typo") as console:
            assert "there is no store" in (await console.call("locks/top"))[1]["detail"]
    with administer(postgres_url) as connection:
        assert "typo" not in sqlalchemy.inspect(connection).get_schema_names()


@pytest.mark.parametrize("store", keep_in_gate("sqlite", SQL_STORES))
async def test_polls_open_no_session_and_do_not_recreate_a_dropped_table(address):
    await create_store(address)
    count = sqlalchemy.text("SELECT count(*) FROM holdfast_sessions")
    async with serve(address) as console:
        with administer(address) as connection:
            before = connection.scalar(count)
            assert [(await console.call(*each))[0] for each in POLLS] == [200] * len(POLLS)
            assert connection.scalar(count) == before
            connection.exec_driver_sql("DROP TABLE holdfast_queue")
            _, answer = await console.call("locks/read", {"key": "other"})
            assert "lacks holdfast_queue" in answer["detail"]
            assert not sqlalchemy.inspect(connection).has_table("holdfast_queue")


async def test_poll_does_not_recreate_a_deleted_file(address):
    await create_store(address)
    file = Path(address.removeprefix("sqlite:///"))
    async with serve(address) as console:
        assert (await console.call("locks/top"))[0] == 200
        await asyncio.to_thread(file.unlink)
        assert "there is no file" in (await console.call("locks/read"))[1]["detail"]
    assert not await asyncio.to_thread(file.exists)


async def test_polls_leave_no_key_in_an_empty_redis(redis_server, redis_url):
    async with serve(redis_url) as console:
        assert [(await console.call(*each))[0] for each in POLLS] == [200] * len(POLLS)
        assert (await console.call("closed/read"))[0] == 404
    with redis_server.client() as client:
        assert client.keys() == []


class GatedStore:
    """Records the calls that reach a store, and lets them pass only while `gate` is set."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.requests: list[object] = []
        self.gate = asyncio.Event()
        send_once = StoreTransport.send_once

        async def send(transport, endpoint, request, *, seconds):
            self.requests.append(request)
            await self.gate.wait()
            return await send_once(transport, endpoint, request, seconds=seconds)

        monkeypatch.setattr(StoreTransport, "send_once", send)


async def test_many_tabs_share_one_listing_until_a_change(address, monkeypatch):
    await create_store(address)
    monkeypatch.setattr(calls, "REUSE_SECONDS", 600.0)
    store = GatedStore(monkeypatch)
    store.gate.set()
    async with serve(address, can_change=True) as console:
        answers = await asyncio.gather(*(console.call("locks/top") for _ in range(40)))
        assert ({status for status, _ in answers}, len(store.requests)) == ({200}, 1)
        await console.call("locks/force-release", {"key": "k", "token": 1, **SAID})
        await console.call("locks/top")
        assert len(store.requests) == 3


async def test_shared_answer_about_a_pause_counts_down_and_ends(address, monkeypatch):
    await start_pause(address)
    monkeypatch.setattr(calls, "REUSE_SECONDS", 600.0)
    now = BootClock().now()
    monkeypatch.setattr(BootClock, "now", lambda _: now)
    async with serve(address) as console:
        first = (await console.call("console/pause"))[1]["pause"]
        now += 10
        second = (await console.call("console/pause"))[1]["pause"]
        assert second == first | {"left_ms": first["left_ms"] - 10_000}
        now += 50
        assert (await console.call("console/pause"))[1] == {"pause": None}


async def test_calls_behind_a_slow_one_are_bounded_and_a_change_among_them_is_never_sent(
    address, monkeypatch
):
    await create_store(address)
    store = GatedStore(monkeypatch)
    async with serve(address, can_change=True) as console:
        slow = asyncio.create_task(console.call("locks/top"))
        await until(lambda: store.requests)
        with monkeypatch.context() as patch:
            patch.setattr(calls, "TURN_SECONDS", 0.01)
            _, late = await console.call("locks/force-release", {"key": "k", "token": 1, **SAID})
        assert late["code"] == "store_unavailable"

        monkeypatch.setattr(calls, "WAITING_MAX", 2)
        reads = [asyncio.create_task(console.call("locks/read", {"key": each})) for each in "abc"]
        assert "close some tabs" in (await next(asyncio.as_completed(reads)))[1]["detail"]
        assert len(store.requests) == 1
        store.gate.set()
        answers = await asyncio.gather(slow, *reads)
        assert sorted(status for status, _ in answers) == [200, 200, 200, 503]


@pytest.mark.release
@pytest.mark.parametrize("store", [*SQL_SERVERS, REDIS])
@pytest.mark.parametrize("fault", ["die", "freeze"])
async def test_store_that_is_down_is_reported_and_read_again_when_it_returns(address, fault):
    await create_store(address)
    async with put_behind_proxy(address) as (proxy, proxied), serve(proxied) as console:
        assert (await console.call("locks/read"))[0] == 200
        getattr(proxy, fault)()
        assert (await console.call("locks/read"))[1]["code"] == "store_unavailable"
        proxy.revive()
        await until(lambda: console.call("locks/read"), lambda answer: answer[0] == 200)
