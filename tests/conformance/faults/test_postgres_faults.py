"""Tests of the guarantees in `capabilities.POSTGRESQL` across restarts and failovers, and behind PgBouncer."""

from __future__ import annotations

import asyncio
import logging
import re
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import psycopg
import pytest

import holdfast
from holdfast_jepsen.servers.postgres import PostgresServer
from kit.pgbouncer import PgBouncer
from kit.postgres import Standby
from kit.proxy import Proxy
from kit.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterator

    Connect = Callable[..., holdfast.AsyncClient]

pytestmark = pytest.mark.timeout(120)

PATIENCE_SECONDS = 30.0
TTL_SECONDS = 3.0
FAST = ("fsync=off",)


@pytest.fixture
async def connect() -> AsyncIterator[Connect]:
    """Yield a function that creates a client for an address. All clients are closed after the test."""
    made: list[holdfast.AsyncClient] = []

    def client(address: str, **settings: Any) -> holdfast.AsyncClient:
        made.append(holdfast.connect(address, **{"timeout": PATIENCE_SECONDS, **settings}))
        return made[-1]

    yield client
    await asyncio.gather(*(each.aclose() for each in made))


@pytest.fixture
def primary(external_programs: None) -> Iterator[PostgresServer]:
    with PostgresServer(FAST) as server:
        yield server


def through(proxy: Proxy, server: PostgresServer) -> str:
    return server.url().replace(f":{server.port}/", f":{proxy.port}/")


async def decided(client: holdfast.AsyncClient, key: str) -> bool:
    """Call `acquire_lock` until its outcome is known, because a call may time out during its last attempt."""
    undecided = (holdfast.UnknownOutcome,)
    return await until(lambda: client.acquire_lock(key), lambda _: True, ignoring=undecided)


async def token_of(client: holdfast.AsyncClient, key: str) -> int:
    assert await client.acquire_lock(key)
    grant = client.grant_of(key)
    assert grant is not None
    return grant.token


async def test_lock_stays_held_and_fencing_tokens_keep_rising_after_a_server_crash(
    primary: PostgresServer, connect: Connect
) -> None:
    holder, other = connect(primary.url(), ttl=60.0), connect(primary.url())
    first = await token_of(holder, "k")
    primary.crash()
    primary.start()
    assert not await other.acquire_lock("k")
    assert [each.token for each in (await other.read_lock("k")).holders] == [first]
    assert await token_of(other, "another") > first
    assert await holder.release_lock("k")


async def test_holder_keeps_its_lock_after_failover_to_a_standby_that_lacks_it(
    primary: PostgresServer, connect: Connect
) -> None:
    """If a PostgreSQL failover loses a held lock, its holder must put it back before another client gets the key.

    time 0: a standby server falls behind the primary
    time 1: the primary grants a lock
    time 2: the standby takes over; it knows the holder's lease, but not the lock
    time 3: the holder puts the lock back. After the pause the key is held, and a free key gets a higher fencing token
    """
    lost = asyncio.Event()
    async with Proxy(primary.port) as proxy:
        with Standby(primary, FAST) as standby:
            address = through(proxy, primary)
            holder = connect(address, ttl=60.0, on_lost=lambda _: lost.set())
            assert await holder.acquire_lock("before")
            await asyncio.to_thread(standby.catch_up)
            await asyncio.to_thread(standby.fall_behind)
            first = await token_of(holder, "k")
            standby.take_over()
            proxy.lead_to(standby.port)
            other = connect(address)
            lock = await until(lambda: other.read_lock("k"), lambda lock: lock.holders)
            assert [each.token for each in lock.holders] == [first]
            assert (await other.status()).pause is not None
            await other.end_verification(reason="all holders are back", operator="test")
            assert not await other.acquire_lock("k")
            assert await token_of(other, "free") > first
            assert not lost.is_set()
            await asyncio.gather(holder.aclose(), other.aclose())  # while the standby runs


async def test_client_succeeds_at_once_when_its_address_switches_from_standby_back_to_primary(
    primary: PostgresServer, connect: Connect
) -> None:
    """If a PostgreSQL address briefly leads to a read-only standby, the client must not keep its connections to it.

    The first acquire after the address leads to the primary again must succeed.
    """
    async with Proxy(primary.port) as proxy:
        with Standby(primary, FAST) as standby:
            await token_of(connect(primary.url()), "tables are made")
            client = connect(through(proxy, primary), ttl=60.0, timeout=2.5)
            assert await client.acquire_lock("before")
            proxy.lead_to(standby.port)
            with pytest.raises(holdfast.Unreachable, match="read-only"):
                await decided(client, "k")
            proxy.lead_to(primary.port)
            assert await client.acquire_lock("k")
            await client.aclose()  # while somebody hears it


@pytest.fixture
def bouncer(postgres_server: PostgresServer, external_programs: None) -> Iterator[PgBouncer]:
    with PgBouncer(postgres_server) as started:
        yield started


@pytest.fixture
def pooled(bouncer: PgBouncer, postgres_url: str) -> str:
    """Return the URL of an empty database through PgBouncer."""
    return re.sub(r"127\.0\.0\.1:\d+", f"127.0.0.1:{bouncer.port}", postgres_url)


def listening(url: str) -> bool:
    """Return whether any session of the database has LISTEN as its most recent statement."""
    with psycopg.connect(url.replace("+psycopg", "")) as connection:
        found = connection.execute(
            "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND query LIKE 'LISTEN%'"
        ).fetchone()
    return found != (0,)


async def test_mutual_exclusion_holds_behind_pgbouncer(pooled: str, connect: Connect) -> None:
    """Locks in PostgreSQL must still exclude each other when clients connect through the PgBouncer connection pooler.

    PgBouncer may run each transaction on a different server connection, so the client cannot rely on prepared statements.
    """
    inside, tokens = 0, []

    async def work(client: holdfast.AsyncClient) -> None:
        nonlocal inside
        for _ in range(8):
            async with client.lock("k", wait=PATIENCE_SECONDS) as grant:
                inside += 1
                await client.read_lock("k")  # lets the other tasks run
                assert inside == 1
                tokens.append(grant.token)
                inside -= 1

    await asyncio.gather(*(work(connect(pooled)) for _ in range(4)))
    assert len(tokens) == 32
    assert tokens == sorted(set(tokens))


async def test_client_leaves_no_settings_or_listen_subscriptions_on_pooled_pgbouncer_connections(
    pooled: str, postgres_url: str, connect: Connect
) -> None:
    holder, waiter = connect(pooled), connect(pooled)
    assert await holder.acquire_lock("k")
    waiting = asyncio.create_task(waiter.acquire_lock("k", wait=PATIENCE_SECONDS))
    await until(lambda: holder.read_lock("k"), lambda lock: lock.queue_length)
    assert await holder.release_lock("k")
    assert await waiting
    with psycopg.connect(pooled.replace("+psycopg", ""), prepare_threshold=None) as other:
        assert other.execute("SHOW statement_timeout").fetchone() == ("0",)
        assert other.execute("SELECT count(*) FROM pg_listening_channels()").fetchone() == (0,)
    assert not listening(postgres_url)


async def test_waiter_behind_pgbouncer_runs_listen_on_a_connection_that_bypasses_the_pooler(
    pooled: str, postgres_url: str, connect: Connect
) -> None:
    found = re.search(r"127\.0\.0\.1:\d+", postgres_url)
    assert found is not None
    holder, waiter = connect(pooled), connect(f"{pooled}?direct={found[0]}")
    assert await holder.acquire_lock("k")
    waiting = asyncio.create_task(waiter.acquire_lock("k", wait=PATIENCE_SECONDS))
    await until(lambda: asyncio.to_thread(listening, postgres_url))
    assert await holder.release_lock("k")
    assert await waiting


@pytest.mark.parametrize(
    "more",
    [
        "",
        "?options=-c%20search_path%3Dpublic%20-c%20lock_timeout%3D7s",
        "?host=127.0.0.1:1&host={here}",
        "?application_name=hold%26fast",
    ],
)
async def test_listen_connects_with_the_store_urls_password_and_options_and_logs_nothing(
    postgres_url: str, connect: Connect, caplog: pytest.LogCaptureFixture, more: str
) -> None:
    caplog.set_level(logging.INFO, "holdfast")
    password = "my @secret/%+é"  # noqa: S105 - the server trusts everybody
    user, _, rest = postgres_url.partition("@")
    here, _, database = rest.partition("/")
    place = "" if "host=" in more else here
    address = f"{user}:{quote(password, safe='')}@{place}/{database}{more.format(here=here)}"
    holder, waiter = connect(address), connect(address)
    assert await holder.acquire_lock("k")
    waiting = asyncio.create_task(waiter.acquire_lock("k", wait=PATIENCE_SECONDS))
    await until(lambda: asyncio.to_thread(listening, postgres_url))
    assert await holder.release_lock("k")
    assert await waiting
    assert not caplog.records


async def test_sql_ascii_database_stores_unicode_text(
    postgres_server: PostgresServer, connect: Connect
) -> None:
    with psycopg.connect(postgres_server.url().replace("+psycopg", ""), autocommit=True) as made:
        made.execute("CREATE DATABASE ascii ENCODING 'SQL_ASCII' TEMPLATE template0 LOCALE 'C'")
    address = postgres_server.url("ascii")
    async with connect(address, owner="Zoë").lock("größe"):
        lock = await connect(address).read_lock("größe")
        assert [each.owner for each in lock.holders] == ["Zoë"]


async def test_fence_floor_url_option_raises_the_token_counter_and_never_lowers_it(
    postgres_url: str, connect: Connect
) -> None:
    first = await token_of(connect(postgres_url), "k")
    floor = first + 10**9
    lifted = await token_of(connect(f"{postgres_url}?fence_floor={floor}"), "k/2")
    assert lifted > floor
    assert await token_of(connect(f"{postgres_url}?fence_floor=41"), "k/3") > lifted
