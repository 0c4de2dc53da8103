"""Tests that arguments, results, errors and outcomes are in no statement's text on PostgreSQL, and are stored unchanged."""

from __future__ import annotations

import contextlib
import itertools
import json
import secrets
import select
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
import sqlalchemy as sa
from hypothesis import given, settings
from hypothesis import strategies as st

import holdfast
from holdfast.runtime import threads, work_queue
from holdfast.stores import direct_calls
from holdfast.stores.address import parse_store_address
from holdfast.stores.base import DoneResult, Refusal, StoreAcquireRequest
from holdfast.stores.sql.calls import acquires, endings, listings, session_calls
from holdfast.stores.sql.dialect.base import PayloadsNotBound
from holdfast.stores.sql.postgresql.payloads import TemplatedRow
from holdfast.stores.sql.rows import attempts, key_rows, once_codec, once_rows
from holdfast.stores.sql.runner.database import Database
from holdfast.stores.sql.schema.tables import records, requests
from holdfast.table.entities import Closure, DoubtDetails, Hold
from holdfast.table.operations import Attempt, Terms
from holdfast.table.portable import PortableDoubt, PortableRecord
from holdfast.wire import Code
from kit.cutting import open_route
from kit.waiting import block_until

OPERATOR = {"operator": "on-call", "reason": "a test"}
SESSION = "the-holder-session"
AWKWARD = ' "é" \\ %1$s, \''
"""Text that JSON, SQL and the templates each have to escape."""


def connect(url):
    return psycopg.connect(url.replace("+psycopg", ""), autocommit=True)


def open_database(url):
    return contextlib.closing(Database(parse_store_address(url)))


@pytest.fixture
def marker():
    return f"Secret{secrets.token_hex(8)}"


def list_lines_with(marker, text):
    return [each for each in text.splitlines() if marker in each or marker.encode().hex() in each]


@pytest.fixture
def read_log(postgres_server, postgres_url):
    """Make the server log the text of every statement of the test's database, and return a function that reads those lines."""
    database, log = sa.make_url(postgres_url).database, postgres_server.directory / "log"
    with connect(postgres_url) as admin:
        admin.execute(f"ALTER DATABASE {database} SET log_statement = 'all'")
        admin.execute(f"ALTER DATABASE {database} SET log_parameter_max_length = 0")
    start = log.stat().st_size
    return lambda: log.read_bytes()[start:].decode(errors="replace")


def write_every_kind_of_record(hf, marker):
    """Take `marker` through every call that stores a payload, and check that it comes back."""
    text = marker + AWKWARD
    failure = type(f"{marker}Error", (Exception,), {})
    provider, booked = {}, []

    @hf.once("vouchers/{order}")
    def issue(order):
        return text

    assert issue("1") == issue("1") == text

    @hf.payment(
        "payments/{order}",
        find=lambda order, iban: provider.get(order),
        book=lambda order, iban, outcome: booked.append((iban, outcome.reference)),
        resend_for=3000,
    )
    def collect(order: str, iban: str):
        if order == "forced":
            hf.force_release("payments/forced", **OPERATOR)
        elif order != "paid":
            raise failure
        provider[order] = holdfast.Paid(text)
        return provider[order]

    assert collect("paid", text) == collect("paid", text) == holdfast.Paid(text)
    assert hf.settle(collect, "paid", text) == holdfast.Paid(text)  # this reopens the done key
    assert booked == [(text, text)]
    for order in ("failed", "failed", "forced"):
        with pytest.raises((failure, holdfast.HoldfastError)):
            collect(order, text)
    assert hf.settle(collect, "forced", text) == holdfast.Paid(text)

    (failed,) = hf.closures("payments/failed").closed
    assert marker in failed.doubt.arguments
    assert marker in failed.doubt.error
    assert marker in failed.doubt.later_error
    hf.resolve(failed.key, token=failed.token, result=json.dumps(text), **OPERATOR)

    doubt = PortableDoubt("expired", error=marker, arguments=text, check_after_ms=1, note=text)
    imported = [
        PortableRecord("moved/1", "d", text, 60_000),
        PortableRecord("moved/2", "d", doubt=doubt),
    ]
    hf.import_records(imported, floor=0, operator="on-call", prefix="moved/")
    merged = PortableRecord("moved/2", "d", doubt=PortableDoubt("expired"))
    hf.import_records([merged], floor=0, operator="on-call", prefix="moved/")
    done, pending = hf.closures("moved/").closed
    assert (done.result, pending.doubt.arguments, pending.doubt.note) == (text, text, text)


@pytest.mark.usefixtures("external_programs")
@pytest.mark.parametrize("route", ["psycopg", "psycopg-pgbouncer", "psycopg-older_pgbouncer"])
@pytest.mark.parametrize("has_pipeline", [True, False], ids=["pipeline", "as_under_eventlet"])
def test_no_statement_has_a_payload_in_its_text(
    request, monkeypatch, read_log, marker, route, has_pipeline
):
    with open_route(request, route) as url, monkeypatch.context() as patch:
        if not has_pipeline:
            patch.delattr(select, "poll")
        with holdfast.connect_sync(url) as hf:
            patch.undo()
            write_every_kind_of_record(hf, marker)
    assert "payments/forced" in read_log()
    assert list_lines_with(marker, read_log()) == []


@pytest.mark.parametrize("options", ["", "?prepare=false"], ids=["prepared", "unprepared"])
def test_no_statement_of_the_fast_path_has_a_payload_in_its_text(
    postgres_url, monkeypatch, read_log, marker, options
):
    monkeypatch.setattr(threads, "has_greenlets", lambda: False)  # other tests import gevent
    monkeypatch.setattr(work_queue, "has_greenlets", lambda: False)
    monkeypatch.setattr(direct_calls, "PAUSE_SECONDS", 0.0)
    orders = map(str, itertools.count())
    with holdfast.connect_sync(postgres_url + options) as hf:

        @hf.payment("warm/{order}", find=lambda *_: None, book=lambda *_: None, resend_for=60)
        def collect(order: str, iban: str):
            return holdfast.Paid(iban)

        def has_taken_fast_path():
            collect(next(orders), marker)
            return "done_request" in read_log()

        block_until(has_taken_fast_path)
        write_every_kind_of_record(hf, marker)
    assert list_lines_with(marker, read_log()) == []


def test_psycopg2_has_payloads_only_in_a_statement_that_waits_for_no_lock(
    postgres_url, read_log, marker
):
    with holdfast.connect_sync(postgres_url.replace("+psycopg", "+psycopg2")) as hf:
        write_every_kind_of_record(hf, marker)
    lines = list_lines_with(marker, read_log())
    assert lines
    assert all("statement: SELECT set_config('holdfast.payloads'" in each for each in lines)


def test_write_that_waits_for_a_migration_shows_no_payload_in_the_activity(postgres_url, marker):
    waiting = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'relation'"
    with (
        holdfast.connect_sync(postgres_url, ttl=60) as hf,
        ThreadPoolExecutor(1) as thread,
        connect(postgres_url) as monitor,
        connect(postgres_url) as migration,
    ):

        @hf.once("vouchers/1")
        def issue():
            migration.execute("BEGIN; LOCK TABLE holdfast_records IN SHARE MODE")
            return marker

        issued = thread.submit(issue)
        block_until(lambda: monitor.execute(waiting).fetchall())
        activity = monitor.execute(
            "SELECT string_agg(query, E'\\n') FROM pg_stat_activity"
        ).fetchone()
        migration.execute("COMMIT")
        assert issued.result() == marker
    assert list_lines_with(marker, activity[0]) == []


def test_due_marks_are_added_to_stored_data_without_a_payload(postgres_url, read_log, marker):
    details = DoubtDetails(1, arguments=marker)
    closure = Closure("k", "in_doubt", 1, "expired", None, None, "digest", details=details)
    columns = once_codec.encode_closure(closure)
    with open_database(postgres_url) as database:
        database.transact(once_rows.replace_records, ["k"], columns | {"recovering": None})
        listing = database.transact(listings.list_closed_keys, "", "in_doubt", None, 10)
        database.transact(listings.update_marks, listing)
        row = database.transact(lambda it: it.execute(sa.select(records)).one())
    assert (row.recovering, row.result) == (columns["recovering"], columns["result"])
    assert list_lines_with(marker, read_log()) == []


def test_many_abandoned_attempts_with_another_spelling_end_in_one_repetition(
    postgres_url, read_log, marker
):
    """Their payloads cannot be copied from the rows, and there are more of them than a transaction has tries."""
    keys = [f"k{number}" for number in range(8)]

    def abandon(connection, token, key):
        attempt = Attempt(key, "digest", True, f"{marker} é {key}")
        hold = Hold(token, SESSION, (key,), None, Terms(attempt=attempt), None, 1)
        columns = once_codec.encode_attempt(hold, None, None)
        in_ascii = json.dumps(json.loads(columns["result"])).encode()
        once_rows.replace_records(
            connection, [key], columns | {"result": in_ascii, "expires_ms": 1}
        )
        connection.execute(sa.update(records).values(expires_ms=None))

    def end_all(connection):
        attempts.read_locked_keys(connection, key_rows.create_and_lock_rows(connection, keys))

    with open_database(postgres_url) as database:
        for token, key in enumerate(keys, 1):
            database.transact(abandon, token, key)
        database.transact(end_all)
        found = database.transact(once_rows.read_records, keys)
    assert not any(each.is_outdated for each in found.values())
    assert [found[key].closure.details.arguments for key in keys] == [
        f"{marker} é {key}" for key in keys
    ]
    assert list_lines_with(marker, read_log()) == []


def test_reference_to_a_row_that_has_gone_fails_the_statement(postgres_url):
    details = DoubtDetails(1, arguments="kept")
    columns = once_codec.encode_closure(
        Closure("k", "in_doubt", 1, "expired", None, details=details)
    )
    with open_database(postgres_url) as database:
        with pytest.raises(Exception, match="too few arguments for format"):
            database.transact(once_rows.replace_records, ["k"], columns, columns["result"])
        assert database.transact(once_rows.read_records, ["k"]) == {}


def test_error_about_missing_payloads_does_not_show_them(marker):
    assert marker not in repr(PayloadsNotBound([marker.encode()]))


TEXTS = st.text('a"\\%1$s,é\0\x02😀', min_size=1, max_size=6)
PAYLOADS = st.none() | TEXTS.map("<{}>".format)


@st.composite
def draw_columns(draw):
    """Draw a row as the codec writes it: a result, a doubt, or a running attempt, which may have inherited either."""
    kind = draw(st.sampled_from(["done", "doubt", "running"]))
    done = Closure("k", "done", 1, "completed", 2**60, draw(PAYLOADS) or "", "digest")
    if kind == "done":
        return once_codec.encode_closure(done)
    names = ("error", "arguments", "later_error", "note")
    details = DoubtDetails(1, check_at_ms=1, **{name: draw(PAYLOADS) for name in names})
    doubt = Closure("k", "in_doubt", 1, "expired", None, None, "digest", details=details)
    if kind == "doubt":
        return once_codec.encode_closure(doubt)
    terms = Terms(attempt=Attempt("k", "digest", True, draw(PAYLOADS)))
    hold = Hold(2, SESSION, ("k",), None, terms, None, 1)
    hold.doubt, hold.reopened = draw(st.sampled_from([(None, None), (doubt, None), (doubt, done)]))
    hold.note = draw(PAYLOADS)
    return once_codec.encode_attempt(hold, None, None)


@given(draw_columns())
def test_template_has_no_part_of_a_payload(columns):
    values = TemplatedRow(once_rows.build_write("k", columns), {}).values
    for template in (values["digest_template"], values["result_template"]):
        for piece in template.replace("$s", "%").split("%")[::2] if template else ():
            assert not set(bytes.fromhex(piece)) & set(b"<>")


def test_server_stores_the_bytes_that_the_codec_has_encoded(postgres_url):
    def replace(connection, columns):
        row = connection.execute(sa.select(records).where(records.c.key == "k")).first()
        stored = (
            once_codec.join_payload_columns(row.result, row.digest, row.expires_ms) if row else b""
        )
        once_rows.replace_records(connection, ["k"], columns, stored)
        return connection.execute(sa.select(records.c.digest, records.c.result)).one()

    @settings(max_examples=100)
    @given(st.lists(draw_columns(), min_size=1, max_size=3))
    def check(rows):
        for columns in itertools.chain(rows, rows[-1:]):
            assert database.transact(replace, columns) == (columns["digest"], columns["result"])

    with open_database(postgres_url) as database:
        check()


def test_repeated_refusal_reads_its_result_from_the_record_and_stays_a_refusal_without_it(url):
    def ask(number):
        attempt = Attempt("k", "digest", False)
        request = StoreAcquireRequest(SESSION, number, ("k",), 0, -1, None, None, attempt)
        try:
            return database.transact(acquires.acquire, request, True)
        except Refusal as refusal:
            return refusal

    with open_database(url) as database:
        database.transact(session_calls.open_session, SESSION, 3_600_000, None)
        token = ask(1).token
        database.transact(endings.complete_hold, SESSION, token, DoneResult("paid", 60_000), None)
        first = ask(2).body()
        assert first["closed"]["result"] == "paid"
        assert ask(2).body() == first
        stored = database.transact(lambda it: it.scalars(sa.select(requests.c.outcome)).all())
        assert "paid" not in str(stored)

        database.transact(endings.resolve_closed_key, "k", token, None, False, None)
        assert (ask(2).code, ask(2).extra) == (Code.ALREADY_DONE, {})
        other = DoneResult("paid again", 60_000)
        database.transact(endings.complete_hold, SESSION, ask(3).token, other, None)
        assert (ask(2).code, ask(2).extra) == (Code.ALREADY_DONE, {})
