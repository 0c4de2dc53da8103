"""Tests of keys and ids on PostgreSQL where an encoding would change them. EUC_JP stores BROKEN_BAR as WIDE_BAR."""

from __future__ import annotations

from contextlib import contextmanager

import pytest
import sqlalchemy as sa
from hypothesis import example, given, settings
from hypothesis import strategies as st

import holdfast
from holdfast.stores.sql.postgresql import encodings
from holdfast_ledger import Ledger

pytestmark = pytest.mark.sampled("driver", per_file=True)

BROKEN_BAR, WIDE_BAR = "a\N{BROKEN BAR}b", "a\N{FULLWIDTH BROKEN BAR}b"
CAUSE = r"U\+00A6.*U\+FFE4.*UTF-8"
DRIVERS = pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
ORDER = {"fence": 1, "payment": "p", "customer": "c", "amount": 5, "currency": "EUR"}


@contextmanager
def connect(url):
    options = {"isolation_level": "AUTOCOMMIT", "poolclass": sa.NullPool}
    engine = sa.create_engine(url, connect_args={"client_encoding": "utf8"}, **options)
    with engine.connect() as connection:
        yield connection


@pytest.fixture
def new_database(postgres_server, postgres_url):
    """Return a function that creates the test's database in an encoding, and gives its URL."""
    name = f"{sa.make_url(postgres_url).database}_encoded"

    def create(encoding, driver="psycopg"):
        with connect(postgres_url) as admin:
            admin.exec_driver_sql(f"CREATE DATABASE {name} ENCODING {encoding} TEMPLATE template0")
        return postgres_server.url(name).replace("+psycopg", f"+{driver}")

    yield create
    postgres_server.drop_database(postgres_server.url(name))


def list_stored_keys(url):
    query = "SELECT key FROM holdfast_locks UNION SELECT key FROM holdfast_records UNION SELECT key FROM holdfast_queue"
    with connect(url) as connection:
        return set(connection.exec_driver_sql(query).scalars())


@DRIVERS
def test_respelled_key_is_refused_by_every_call_and_its_twin_is_untouched(new_database, driver):
    url, runs = new_database("EUC_JP", driver), []
    with holdfast.connect_sync(url) as hf:

        @hf.once("mails/{name}")
        def send(name, text):
            runs.append(name)
            return text

        @hf.payment(
            "orders/{name}", resend_for=60, find=lambda name: None, book=lambda name, outcome: None
        )
        def charge(name):
            runs.append(name)
            return holdfast.Declined("no")

        assert send(WIDE_BAR, BROKEN_BAR) == BROKEN_BAR
        with hf.lock(WIDE_BAR) as twin:
            before = list_stored_keys(url)
            for call in (
                lambda: hf.acquire_lock(f"free/{BROKEN_BAR}"),
                lambda: hf.acquire_lock(BROKEN_BAR, wait=60),
                lambda: hf.lock(["first", BROKEN_BAR]).__enter__(),
                lambda: hf.lock(BROKEN_BAR, mode="shared").__enter__(),
                lambda: hf.read_records(f"mails/{BROKEN_BAR}"),
                lambda: send(BROKEN_BAR, BROKEN_BAR),
                lambda: charge(BROKEN_BAR),
                lambda: hf.read_lock(BROKEN_BAR),
                lambda: hf.list_locks(BROKEN_BAR),
                lambda: list(hf.all_closures(f"mails/{BROKEN_BAR}")),
                lambda: hf.force_release(BROKEN_BAR, token=twin.fence, reason="r", operator="o"),
                lambda: hf.resolve(f"mails/{BROKEN_BAR}", token=1, reason="r", operator="o"),
            ):
                with pytest.raises(holdfast.BadRequest, match=CAUSE):
                    call()
            assert list_stored_keys(url) == before
            assert [each.key for each in hf.list_locks().locks] == [WIDE_BAR]
        assert send(WIDE_BAR, BROKEN_BAR) == BROKEN_BAR
    assert runs == [WIDE_BAR]


async def test_asynchronous_client_refuses_a_respelled_key_and_locks_japanese_ones(new_database):
    async with holdfast.connect(new_database("EUC_JP")) as hf:
        with pytest.raises(holdfast.BadRequest, match=CAUSE):
            await hf.acquire_lock(BROKEN_BAR)
        assert await hf.acquire_lock("支払い")
        assert [each.key for each in (await hf.list_locks("支")).locks] == ["支払い"]


def test_import_of_a_respelled_key_is_refused(new_database, postgres_url):
    url = new_database("EUC_JP")
    with holdfast.connect_sync(postgres_url) as source, holdfast.connect_sync(url) as target:
        source.once("mails/{name}")(lambda name: "sent")(BROKEN_BAR)
        with pytest.raises(holdfast.BadRequest, match=CAUSE):
            target.import_records(source.read_records().records, floor=0, operator="o")
    assert not any("mails" in key for key in list_stored_keys(url))


def test_key_that_the_server_would_store_but_could_not_read_is_refused(new_database):
    with holdfast.connect_sync(new_database("EUC_TW")) as hf:
        with pytest.raises(holdfast.BadRequest, match="EUC_TW"):
            hf.acquire_lock("\u4e04")
        assert hf.acquire_lock("付款")
        assert [each.key for each in hf.list_locks().locks] == ["付款"]


@DRIVERS
def test_key_that_the_connections_encoding_changes_or_lacks_is_refused(postgres_url, driver):
    url = postgres_url.replace("+psycopg", f"+{driver}")
    with holdfast.connect_sync(f"{url}?client_encoding=EUC_JP") as hf:
        for key in ("\N{YEN SIGN}", "\N{WAVE DASH}", "\N{EURO SIGN}"):
            with pytest.raises(holdfast.BadRequest, match="client_encoding"):
                hf.acquire_lock(key)
        assert hf.acquire_lock("支払い")
    assert list_stored_keys(url) == {"支払い"}


@DRIVERS
def test_ledger_refuses_a_respelled_id_and_keeps_the_books_of_its_twin(new_database, driver):
    with Ledger(new_database("EUC_JP", driver)) as ledger:
        booked = ledger.capture(WIDE_BAR, **ORDER | {"payment": WIDE_BAR})
        for field in ("payment", "customer", "capture_id", "reference"):
            with pytest.raises(ValueError, match=CAUSE):
                ledger.capture("k", **ORDER | {field: BROKEN_BAR})
        for call in (
            lambda: ledger.refund("k", **ORDER | {"payment": BROKEN_BAR}),
            lambda: ledger.reverse_capture("k", fence=1, payment=BROKEN_BAR),
            lambda: ledger.raise_floor(BROKEN_BAR, 9),
            lambda: ledger.payment(BROKEN_BAR),
            lambda: ledger.floor(BROKEN_BAR),
        ):
            with pytest.raises(ValueError, match=CAUSE):
                call()
        assert ledger.bookings() == (booked,)
        assert (ledger.floor(WIDE_BAR), ledger.floor("k")) == (1, None)


def test_keys_cost_no_round_trip_in_utf_8(postgres_url):
    with connect(postgres_url) as connection:
        assert not encodings.may_respell(connection, [BROKEN_BAR])


def test_text_is_accepted_exactly_if_it_comes_back_unchanged(new_database):
    letters = st.sampled_from(BROKEN_BAR + WIDE_BAR + "' \\%支") | st.characters(categories="LS")
    with connect(new_database("EUC_JP")) as connection:

        def is_kept(text):
            try:
                return connection.scalar(sa.select(sa.cast(text, sa.Text))) == text
            except sa.exc.DataError:
                return False

        @settings(max_examples=60, deadline=None)
        @given(st.lists(st.text(letters, min_size=1, max_size=3), max_size=3))
        @example([WIDE_BAR, BROKEN_BAR])
        def check(texts):
            cause = encodings.explain_respelling(connection, texts)
            assert (cause is None) == all(map(is_kept, texts))

        check()
