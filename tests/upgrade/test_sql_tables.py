"""Tests that this version can use and migrate the SQL tables of earlier releases.

The tables are in tests/fixtures/sql, which tools/sql_fixtures.py writes.
"""

from __future__ import annotations

import asyncio
import contextlib
import gzip
import secrets
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import psycopg
import pytest
from sqlalchemy import NullPool, create_engine, make_url

import holdfast
from holdfast.fencing import Stale
from holdfast_ledger import Duplicate, Ledger, Payment
from kit.waiting import until

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

pytestmark = pytest.mark.slow

TABLES: Final = Path(__file__).parents[1] / "fixtures" / "sql"
ON_POSTGRES: Final = pytest.mark.parametrize(
    "kept", [pytest.param("postgresql", marks=pytest.mark.needs("postgres_server"))], indirect=True
)
WITH_RECORDS: Final = pytest.mark.parametrize("release", ["third"], indirect=True)


@pytest.fixture(params=sorted(each.name for each in TABLES.iterdir()))
def release(request: pytest.FixtureRequest) -> Path:
    folder: Path = TABLES / request.param
    return folder


@pytest.fixture(
    params=["sqlite", pytest.param("postgresql", marks=pytest.mark.needs("postgres_server"))]
)
def kept(request: pytest.FixtureRequest, release: Path, tmp_path: Path) -> Callable[[str], str]:
    """Return a function that restores an earlier release's "store" or "ledger" tables and returns the database's URL."""

    def restored(what: str) -> str:
        if request.param == "sqlite":
            file = tmp_path / f"{what}.db"
            file.write_bytes(gzip.decompress((release / f"{what}.db.gz").read_bytes()))
            return f"sqlite:///{file}"
        url: str = request.getfixturevalue("postgres_url")
        with psycopg.connect(url.replace("+psycopg", "")) as connection:
            connection.execute((release / f"{what}.sql").read_bytes())
        return url

    return restored


def execute(url: str, statement: str) -> list[tuple[Any, ...]]:
    with create_engine(url, poolclass=NullPool).begin() as connection:
        result = connection.exec_driver_sql(statement)
        return [tuple(each) for each in result] if result.returns_rows else []


@contextlib.contextmanager
def role_without_ddl(url: str) -> Iterator[str]:
    """Create a role that may use the existing tables, and yield its address."""
    role = f"Worker-{secrets.token_hex(4)}"
    execute(
        url,
        f"""CREATE ROLE "{role}" LOGIN PASSWORD 'test'; CREATE SCHEMA AUTHORIZATION "{role}";
        REVOKE CREATE ON SCHEMA public FROM PUBLIC; GRANT USAGE ON SCHEMA public TO "{role}";
        GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO "{role}";
        GRANT USAGE, SELECT ON ALL SEQUENCES IN SCHEMA public TO "{role}";""",
    )
    restricted = make_url(url).set(username=role, password="test")  # noqa: S106 - of this test's role
    try:
        yield restricted.render_as_string(hide_password=False)
    finally:
        execute(url, f'DROP OWNED BY "{role}"; DROP ROLE "{role}"')


def define_collect(client: holdfast.AsyncClient, found: object) -> Any:
    """Return the `once` handler for the fixtures' payments. Its body times out, and `recover` returns or raises `found`."""

    async def recover(payment: str, amount: int) -> Any:
        if isinstance(found, Exception):
            raise found
        return found

    @client.once("payments/{payment}", recover=recover, keep=True)
    async def collect(payment: str, amount: int) -> int:
        raise TimeoutError

    return collect


async def charge() -> int:
    """Return a different receipt for each run."""
    return holdfast.current_grant().fence


async def test_held_locks_survive_sql_schema_migration(
    kept: Callable[[str], str], release: Path
) -> None:
    url = kept("store")
    tokens = dict(execute(url, "SELECT key, token FROM holdfast_locks"))
    async with holdfast.connect(url) as client:
        page = await client.list_locks()
        assert {each.key: [hold.token for hold in each.holders] for each in page.locks} == {
            key: [tokens[key]] for key in ("held", "held/a", "held/b")
        }
        assert [each.queue_length for each in page.locks] == [0, 1, 0]
        assert not await client.acquire_lock("held")
        assert await client.verification_periods() == []
        async with client.lock("often") as grant:
            assert grant.fence > max(tokens.values())
            assert (grant.fence == 8) == (release.name == "first")
            assert grant.previous == holdfast.Previous(tokens["often"], "released")


async def test_sql_schema_migration_succeeds_when_clients_connect_concurrently(
    kept: Callable[[str], str],
) -> None:
    """Several clients may migrate a SQL store's tables at once, and older releases must still be able to use the result.

    The migration must therefore keep the schema version, and the `ended` column must get no values that they do not know.
    """
    url = kept("store")

    async def collect() -> int:
        async with holdfast.connect(url, timeout=60.0) as client:
            async with client.lock("failed", wait=60.0) as grant:
                grant.mark_failed()
            return await client.once("often")(charge)()

    assert len(set(await asyncio.gather(*(collect() for _ in range(4))))) == 1
    assert execute(url, "SELECT version FROM holdfast_store") == [(1,)]
    assert set(execute(url, "SELECT ended FROM holdfast_locks")) == {(None,), ("released",)}


async def test_run_once_results_survive_when_an_older_client_overwrites_or_deletes_lock_rows(
    kept: Callable[[str], str],
) -> None:
    """Results that `once` stored in a SQL store must survive older clients that do not know about them.

    Such a client may acquire the same keys, and overwrite or delete their rows in the table of locks.
    """
    url = kept("store")

    async def fail() -> None:
        raise ConnectionError

    async with holdfast.connect(url) as client:
        collect, failing = client.once("paid")(charge), client.once("unknown")(fail)
        receipt = await collect()
        with pytest.raises(ConnectionError):
            await failing()
        for statement in (
            "UPDATE holdfast_locks SET token = token + 1000, session = 'a-session-that-is-kept', ended = NULL",
            "DELETE FROM holdfast_locks",
        ):
            execute(url, statement)
            assert await collect() == receipt
            with pytest.raises(holdfast.InDoubt):
                await failing()


@ON_POSTGRES
@pytest.mark.parametrize("release", ["first", "second"], indirect=True)
async def test_role_without_ddl_rights_can_still_lock_before_the_schema_is_migrated(
    kept: Callable[[str], str],
) -> None:
    url = kept("store")
    with role_without_ddl(url) as restricted:
        async with holdfast.connect(restricted) as worker:
            async with worker.lock("often") as failed:
                failed.mark_failed()
            async with worker.lock("often") as grant:
                assert grant.previous == holdfast.Previous(failed.token, "released", failed=True)
            assert not (await worker.read_lock("often")).holders
            with pytest.raises(holdfast.Unsuitable, match="holdfast_records"):
                await worker.once("paid")(charge)()
            async with holdfast.connect(url) as owner:
                receipt = await owner.once("paid")(charge)()
            assert await worker.once("paid")(charge)() == receipt
            assert await worker.once("next")(charge)() > receipt


@ON_POSTGRES
@WITH_RECORDS
async def test_role_without_ddl_rights_lacks_only_new_idempotency_keys_before_the_migration(
    kept: Callable[[str], str],
) -> None:
    """A database role that cannot create tables must be able to use a SQL store that has not been migrated yet.

    It only cannot give a payment a new idempotency key, which needs the table `holdfast_generations`. If that table exists
    but the role cannot read it, `once` must be refused, because it could send an outdated idempotency key.
    """
    url = kept("store")
    renew: dict[str, Any] = {"reason": "r", "operator": "o", "new_idempotency_key": True}
    with role_without_ddl(url) as restricted:
        async with holdfast.connect(restricted) as worker:
            assert await worker.acquire_lock("often")
            assert await worker.once("paid")(charge)() == await worker.once("paid")(charge)()
            settled = await worker.reconcile(define_collect(worker, 5), older_than=0)
            assert [each.outcome for each in settled.keys] == ["no_arguments"]
            assert await worker.settle(define_collect(worker, 5), "unknown", 1999) == 5
            (doubt,) = (await worker.closures("doubt")).closed
            with pytest.raises(holdfast.Unsuitable, match="holdfast_generations"):
                await worker.resolve("doubt", token=doubt.token, **renew)
            async with holdfast.connect(url) as owner:
                assert (await owner.closures("doubt")).closed == (doubt,)
                assert await owner.acquire_lock("first write")
            assert await worker.resolve("doubt", token=doubt.token, **renew)
        execute(url, f'REVOKE ALL ON holdfast_generations FROM "{make_url(restricted).username}"')
        async with holdfast.connect(restricted) as worker:
            with pytest.raises(holdfast.Unsuitable, match=r"GRANT .* ON holdfast_generations"):
                await worker.once("doubt")(charge)()


@WITH_RECORDS
async def test_results_and_doubts_of_an_earlier_release_are_kept_and_age_from_the_first_sweep(
    kept: Callable[[str], str],
) -> None:
    url = kept("store")
    columns = "SELECT key, token, digest, recovering, session, expires_ms FROM holdfast_records"
    before = sorted(execute(url, columns))
    async with holdfast.connect(url) as client:
        await client.read_lock("often")
        assert sorted(execute(url, columns)) == before
        assert await client.acquire_lock("first write")
        undated = "SELECT key FROM holdfast_records WHERE result IS NULL"
        await until(lambda: not execute(url, undated))
        closed = (await client.closures(by="in_doubt")).closed
        assert [(each.key, each.ended, each.doubt is not None) for each in closed] == [
            ("crashed", "expired", True),
            ("doubt", "released", True),
            ("payments/unknown", "released", True),
        ]
        collect = define_collect(client, 5)
        assert (await collect("paid", 1999), await collect("unknown", 1999)) == (1999, 5)


@WITH_RECORDS
async def test_attempt_of_an_earlier_release_inherits_no_details_and_gets_an_age_from_a_reconciler(
    kept: Callable[[str], str],
) -> None:
    """When an older release retries a payment on a SQL store, its attempt must not inherit the previous one's details.

    The older release leaves the stored end time, error and arguments unchanged. An UPDATE here imitates that release.
    """
    url = kept("store")
    async with holdfast.connect(url) as client:
        with pytest.raises(TimeoutError):
            await define_collect(client, 5)("new", 1999)
        execute(
            url,
            "UPDATE holdfast_records SET recovering = token, token = token + 1000, session = NULL,"
            " result = NULL, expires_ms = NULL WHERE key = 'payments/new'",
        )

        async def has_aged() -> bool:
            (closed,), _ = await client._read_due_keys("payments/new", "doubts", None, 10)
            assert closed.doubt is not None
            assert (closed.ended_at, closed.error, closed.doubt.arguments) == (None, None, None)
            return closed.doubt.age > 0

        await until(has_aged)


@WITH_RECORDS
async def test_pending_key_has_a_digest_that_no_worker_of_an_earlier_release_matches(
    kept: Callable[[str], str],
) -> None:
    """A worker of an older release must not be able to resend a payment that the provider is still processing.

    It would charge again if its lookup found nothing. While the payment is pending, the SQL store therefore alters the
    stored hash of the call's arguments, so that the older worker's call does not match.
    """
    url = kept("store")
    digest = "SELECT digest FROM holdfast_records WHERE key = 'payments/unknown'"
    original = execute(url, digest)
    async with holdfast.connect(url) as client:
        with pytest.raises(holdfast.Pending):
            await define_collect(client, holdfast.Pending(check_after=60))("unknown", 1999)
        assert not execute(url, digest)[0][0].isprintable()
        assert await define_collect(client, 5)("unknown", 1999) == 5
    assert execute(url, digest) == original


def test_ledger_from_an_older_release_keeps_its_data_and_rejects_duplicates_and_stale_tokens(
    kept: Callable[[str], str],
) -> None:
    with Ledger(kept("ledger")) as ledger:
        order = {"payment": "p-1", "customer": "größe", "amount": 1999, "currency": "EUR"}
        assert ledger.payment("p-1") == Payment("p-1", "capture", "größe", 1999, "EUR", 7)
        assert ledger.check_balanced().entries == 6
        assert ledger.balances()["revenue", "EUR"] == 2 * 1999 - 999
        assert (ledger.floor("k"), ledger.floor("k/2")) == (9, 2**41)
        with pytest.raises(Duplicate):
            ledger.capture("k", **order, fence=9)  # type: ignore[arg-type]
        with pytest.raises(Stale):
            ledger.capture("k", **(order | {"payment": "p-3"}), fence=8)  # type: ignore[arg-type]
        ledger.capture("k", **(order | {"payment": "p-3"}), fence=10)  # type: ignore[arg-type]
        assert ledger.check_balanced().captures == 3
