"""Tests of booking timestamps, `bookings(since=)`, the cost of paging, and the migration from version 0.3.0."""

from __future__ import annotations

import gzip
import secrets
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from sqlalchemy import Engine, create_engine, event, insert, make_url, update

import holdfast
from holdfast.errors import Unsuitable
from holdfast_ledger import AsyncLedger, Ledger, Payment
from holdfast_ledger.migration import build_creation_script
from holdfast_ledger.schema import payments, references, reversals
from kit.mysql import BOTH, to_sqlalchemy_url

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

pytestmark = pytest.mark.sampled("site", per_file=True)

ROOT = Path(__file__).parents[2]
FIXTURES = ROOT / "tests" / "fixtures" / "ledger"
ORDER: dict[str, Any] = {"customer": "größe", "amount": 5, "currency": "EUR", "fence": 20}
NOON = datetime(2020, 1, 31, 12, tzinfo=UTC)
POSTGRES = pytest.param("postgres", marks=pytest.mark.needs("postgres_server"))


def on(*kinds: Any) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("site", kinds, indirect=True)


@dataclass
class Site:
    """An empty database, with a SQLAlchemy engine that stands for the application's own."""

    kind: str
    url: str
    engine: Engine
    server: Any

    def execute(self, *statements: str) -> list[Any]:
        with self.engine.begin() as connection:
            for statement in statements:
                result = connection.exec_driver_sql(
                    statement, execution_options={"no_parameters": True}
                )
            return list(result) if result.returns_rows else []

    def restore_old_ledger(self, release: str = "0.3.0") -> None:
        """Load the ledger of `release`: p-1 and p-2 captured with 1999 each, and 999 of p-1 refunded."""
        folder = FIXTURES / release
        if self.kind == "sqlite":
            Path(str(self.engine.url.database)).write_bytes(
                gzip.decompress((folder / "ledger.db.gz").read_bytes())
            )
        elif self.kind == "postgres":
            self.execute((folder / "ledger.sql").read_text(encoding="utf-8"))
        else:
            self.server.run_script(self.url, (folder / f"ledger.{self.kind}.sql").read_bytes())


@pytest.fixture(params=["sqlite", POSTGRES, *BOTH])
def site(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Site]:
    kind, url, server = request.param, f"sqlite:///{tmp_path / 'ledger.db'}", None
    if kind != "sqlite":
        url, server = (request.getfixturevalue(f"{kind}_{each}") for each in ("url", "server"))
    engine = create_engine(to_sqlalchemy_url(url))
    yield Site(kind, url, engine, server)
    engine.dispose()


def names(bookings: tuple[Payment, ...]) -> list[str]:
    return [f"{each.action} {each.payment}" for each in bookings]


def is_recent(time: datetime | None, start: datetime) -> bool:
    end = datetime.now(UTC) + timedelta(milliseconds=1)
    return time is not None and time.tzinfo is UTC and start <= time <= end


async def test_since_lists_each_booking_once_that_was_made_or_reversed_since(site: Site) -> None:
    """Listing the ledger's bookings since a given time must return each booking made or reversed since then once.

    This must hold if the database's time zone is far from UTC, if bookings share a timestamp, and if a booking is
    reversed between two pages of the listing.
    """
    if site.kind == "postgres":
        name = site.engine.url.database
        site.execute(
            f"ALTER DATABASE {name} SET TimeZone = 'Asia/Kathmandu'; ALTER DATABASE {name} SET DateStyle = German"
        )
    with Ledger(site.url) as ledger:
        for payment in ("a", "b", "c", "d", "old", "older", "untimed", "untouched"):
            ledger.capture("k", **ORDER, payment=payment)
        with site.engine.begin() as connection:
            connection.execute(update(payments).values(booked_at=NOON))
            for payment, time in {
                "old": NOON - timedelta(microseconds=1),
                "older": NOON - timedelta(days=9),
                "untimed": None,
                "untouched": None,
            }.items():
                connection.execute(
                    update(payments).filter_by(payment=payment).values(booked_at=time)
                )
        start = datetime.now(UTC)
        refund = ledger.refund("k", **ORDER, payment="old")
        bounced = ledger.reverse_capture("k", payment="untimed", fence=20)
        ledger.reverse_capture("k", payment="older", fence=20)
        assert is_recent(refund.booked_at, start)
        assert refund.reversed_at is None
        assert is_recent(bounced.reversed_at, start)
        assert bounced.booked_at is None
        assert (
            ledger.refund("k", **ORDER, payment="old", exist_ok=True).booked_at == refund.booked_at
        )

        since = NOON.astimezone(timezone(timedelta(hours=-7)))
        books = AsyncLedger(ledger)
        listed = await books.bookings(since=since, limit=2)
        ledger.reverse_capture("k", payment="b", fence=20)
        for _ in range(3):
            listed += await books.bookings(since=since, after=listed[-1], limit=2)
        assert names(listed) == [
            *(f"capture {each}" for each in "abcd"),
            "refund old",
            "capture untimed",
            "capture older",
        ]
        assert ledger.bookings(since=since, after=listed[-1]) == ()
        assert names(ledger.bookings(since=start)) == [*names(listed[4:]), "capture b"]


def test_since_refuses_a_date_a_naive_datetime_and_a_booking_of_another_listing() -> None:
    with Ledger("sqlite://") as ledger:
        booked = ledger.capture("k", **ORDER, payment="p")
        wrong: Any
        for wrong in (date(2026, 1, 31), "2026-01-31T00:00Z", timedelta(days=1), 0):
            with pytest.raises(TypeError, match="since: a datetime with a time zone"):
                ledger.bookings(since=wrong)
        with pytest.raises(ValueError, match="has no time zone"):
            ledger.bookings(since=NOON.replace(tzinfo=None))
        with pytest.raises(ValueError, match="the same `since`"):
            ledger.bookings(since=datetime.now(UTC) + timedelta(days=1), after=booked)


def fill(site: Site, numbers: range) -> None:
    """Insert bookings with references. Every fourth is dated before `NOON`, and every eighth was reversed after it."""
    keys = {number: {"payment": f"p-{number:05}", "action": "capture"} for number in numbers}
    later = {number: NOON + timedelta(seconds=number // 500) for number in numbers}
    with site.engine.begin() as connection:
        rows = [
            keys[n] | ORDER | {"booked_at": later[n] if n % 4 else NOON - timedelta(days=1)}
            for n in numbers
        ]
        connection.execute(insert(payments), rows)
        connection.execute(
            insert(references), [each | {"reference": each["payment"]} for each in keys.values()]
        )
        connection.execute(
            insert(reversals),
            [keys[n] | {"fence": 1, "reversed_at": later[n]} for n in numbers[::8]],
        )


def measure(site: Site, ledger: Ledger, read: Callable[[], object]) -> int:
    """Return the cost of `read`: the rows that the database server read, or the steps of SQLite's virtual machine."""
    counts: list[int] = []
    query = "SHOW SESSION STATUS LIKE 'Handler_read%'"
    if site.kind == "postgres":
        query = "SELECT 0, pg_stat_get_xact_tuples_returned(oid) FROM pg_class WHERE relnamespace = 'public'::regnamespace"

    def count(connection: Any) -> None:
        driver = connection.connection.driver_connection
        if site.kind == "sqlite":
            driver.set_progress_handler(lambda: counts.append(len(counts)), 1)
            return
        with driver.cursor() as cursor:
            cursor.execute(query)
            counts.append(sum(int(value) for _, value in cursor.fetchall()))

    for name in ("begin", "commit"):
        event.listen(ledger._database.engine, name, count)
    read()
    for name in ("begin", "commit"):
        event.remove(ledger._database.engine, name, count)
    return counts[-1] - counts[0]


@pytest.mark.slow
def test_page_of_a_migrated_ledger_reads_no_more_at_ten_times_the_rows(site: Site) -> None:
    site.restore_old_ledger()
    analyze = (
        "ANALYZE"
        if site.kind in ("sqlite", "postgres")
        else "ANALYZE TABLE payments, payment_references, payment_reversals"
    )

    def measure_pages(size: int) -> list[int]:
        new, reversed_since = (ledger.payment(f"p-{size // 2 + each:05}") for each in (1, 0))
        costs = []
        for since, after in (
            (None, None),
            (None, new),
            (NOON, None),
            (NOON, new),
            (NOON, reversed_since),
        ):

            def read(since: Any = since, after: Any = after) -> None:
                assert len(ledger.bookings(since=since, after=after, limit=10)) == 10

            costs.append(measure(site, ledger, read))
        return costs

    with Ledger(site.url) as ledger:
        fill(site, range(400))
        site.execute(analyze)
        small = measure_pages(400)
        fill(site, range(400, 4000))
        outdated = measure_pages(4000)
        site.execute(analyze)
        for large in (outdated, measure_pages(4000)):
            assert all(0 < cost <= 1.5 * limit for cost, limit in zip(large, small, strict=True)), (
                small,
                large,
            )


@pytest.mark.slow
def test_ledger_of_0_4_opens_with_its_bookings_and_their_times(site: Site) -> None:
    site.restore_old_ledger("0.4.0")
    with Ledger(site.url) as ledger:
        listed = ledger.bookings(since=NOON)
        assert names(listed) == ["capture p-1", "capture p-2", "refund p-1"]
        assert {each.booked_at.date() for each in listed} == {date(2026, 12, 30)}
        assert ledger.balances()["revenue", "EUR"] == 2 * 1999 - 999
        ledger.capture("k", **ORDER, payment="new")
        assert ledger.check_balanced().captures == 3


def test_only_bookings_and_reversals_after_the_migration_have_times(site: Site) -> None:
    site.restore_old_ledger()
    start = datetime.now(UTC)
    with Ledger(site.url) as ledger:
        assert [each.booked_at for each in ledger.bookings()] == [None] * 3
        ledger.capture("k", **ORDER, payment="new")
        ledger.reverse_capture("k", payment="p-2", fence=20)
        listed = ledger.bookings(since=NOON)
    assert names(listed) == ["capture new", "capture p-2"]
    assert all(is_recent(each.reversed_at or each.booked_at, start) for each in listed)


def test_concurrent_openers_complete_a_migration_that_was_interrupted_and_rewrite_no_table(
    site: Site,
) -> None:
    site.restore_old_ledger()
    storage = {
        "sqlite": "SELECT rootpage FROM sqlite_master WHERE name = 'payments'",
        "postgres": "SELECT pg_relation_filenode('payments')",
        "mysql": "SELECT table_id FROM information_schema.innodb_tables WHERE name = concat(DATABASE(), '/payments')",
        "mariadb": "SELECT table_id FROM information_schema.innodb_sys_tables WHERE name = concat(DATABASE(), '/payments')",
    }[site.kind]
    before, seen = site.execute(storage), set()

    def interrupt(_connection: object, _cursor: object, statement: str, *_: object) -> None:
        if statement.startswith(("ALTER", "CREATE")) and statement not in seen:
            seen.add(statement)
            raise InterruptedError

    def open_and_capture(number: int) -> None:
        with Ledger(site.url) as ledger:
            ledger.capture(f"k{number}", **ORDER, payment=f"new-{number}")

    event.listen(Engine, "after_cursor_execute", interrupt)
    try:
        for _ in range(2):
            with pytest.raises(InterruptedError):
                Ledger(site.url)
    finally:
        event.remove(Engine, "after_cursor_execute", interrupt)
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(open_and_capture, range(3)))
    with Ledger(site.url) as ledger:
        booked = ledger.capture("k", **ORDER, payment="last")
        assert booked.booked_at is not None
        assert ledger.bookings(since=booked.booked_at) == (booked,)
        assert ledger.check_balanced().captures == 6
    assert site.execute(storage) == before


@on(POSTGRES, *BOTH)
def test_role_that_cannot_migrate_books_and_gets_since_without_a_restart_after_the_owner_migrated(
    site: Site,
) -> None:
    site.restore_old_ledger()
    role = f"worker_{secrets.token_hex(4)}"
    if site.kind == "postgres":
        site.execute(
            f"CREATE ROLE {role} LOGIN PASSWORD 'test'", build_creation_script("public", [role])
        )
    else:
        account = f"{role}@'127.0.0.1'"
        site.execute(
            f"CREATE USER {account} IDENTIFIED BY 'test'",
            f"GRANT SELECT, INSERT, UPDATE ON * TO {account}",
        )
    with Ledger(make_url(site.url).set(username=role, password="test")) as ledger:  # noqa: S106 - of this test's role
        assert ledger.capture("k", **ORDER, payment="early", reference="ch").booked_at is None
        assert ledger.reverse_capture("k", payment="early", reference="ch", fence=20).reversed
        assert len(ledger.bookings()) == 4
        with pytest.raises(
            Unsuitable, match=r"since: .* does not record the times .* as the owner"
        ):
            ledger.bookings(since=NOON)
        Ledger(site.url).close()
        ledger.capture("k", **ORDER, payment="late")
        assert names(ledger.bookings(since=NOON)) == ["capture late"]


@on(POSTGRES, *BOTH)
def test_migration_gives_way_to_a_long_transaction_and_is_continued_by_since(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    """A migration of the ledger's tables must be postponed if a long-running transaction is using them.

    If it waited for the full lock timeout, which is an hour here, all workers' queries would queue behind it.
    """
    site.restore_old_ledger()
    with site.engine.connect() as report:
        report.exec_driver_sql("SELECT * FROM payments").all()
        with Ledger(site.url, lock_wait_ms=3_600_000) as ledger:
            assert "does not record the times" in caplog.text
            ledger.capture("k", **ORDER, payment="early")
            report.rollback()
            assert ledger.bookings(since=NOON) == ()
            assert ledger.capture("k", **ORDER, payment="late").booked_at is not None


@on(POSTGRES)
def test_index_build_that_an_old_snapshot_stops_is_repeated_by_the_next_opener(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    Ledger(site.url).close()
    site.execute("DROP INDEX holdfast_by_booked_at")
    is_valid = (
        "SELECT indisvalid FROM pg_index WHERE indexrelid = 'holdfast_by_booked_at'::regclass"
    )
    with site.engine.connect().execution_options(isolation_level="REPEATABLE READ") as report:
        report.exec_driver_sql("SELECT 1")
        with Ledger(site.url, lock_wait_ms=500) as ledger:
            booked = ledger.capture("k", **ORDER, payment="p")
            assert ledger.bookings(since=NOON) == (booked,)
    assert "until it has its index" in caplog.text
    assert site.execute(is_valid) == [(False,)]
    Ledger(site.url).close()
    assert site.execute(is_valid) == [(True,)]


@on("sqlite")
@pytest.mark.parametrize(
    ("addition", "reason"),
    [
        ("ALTER TABLE payments ADD COLUMN booked_at INTEGER DEFAULT 7", "rename that column"),
        (
            "CREATE TRIGGER own BEFORE UPDATE ON payments BEGIN SELECT RAISE(ABORT, 'append only'); END",
            "append only",
        ),
    ],
)
def test_ledger_keeps_booking_if_an_addition_of_the_application_prevents_times(
    site: Site, addition: str, reason: str
) -> None:
    site.restore_old_ledger()
    site.execute(addition)
    with Ledger(site.url) as ledger:
        assert ledger.capture("k", **ORDER, payment="p").booked_at is None
        with pytest.raises(Unsuitable, match=reason):
            ledger.bookings(since=NOON)


def test_booking_as_an_argument_of_once_keeps_the_digest_of_0_3():
    times = dict.fromkeys(("booked_at", "reversed_at"), datetime(2026, 1, 1, tzinfo=UTC))
    with holdfast.connect_sync(f"memory://{secrets.token_hex()}") as hf:
        send_receipt = hf.once("receipts/{booking.payment}")(lambda booking: None)
        send_receipt(Payment("p", "capture", "c", 100, "EUR", 7, **times))
        (record,) = hf.read_records("receipts/").records
    assert record.digest == "796c4b9a9b8fa09d17e8b954d0ab4782"
