"""Tests of the store on PostgreSQL databases with unusual settings or encodings."""

from __future__ import annotations

import psycopg
import pytest
from sqlalchemy import make_url

import holdfast
from holdfast.stores.address import parse_store_address
from holdfast.stores.sql.postgresql.poolers import explain_refused_parameter
from holdfast.stores.sql.runner.database import Database
from kit.pgbouncer import PgBouncer

pytestmark = pytest.mark.sampled("driver", per_file=True)

TEXT = "\\x4142 \\ ' é 支付"


def execute(url, statement):
    with psycopg.connect(url.replace("+psycopg", ""), autocommit=True) as connection:
        connection.execute(statement)


def configure(url, setting):
    execute(url, f"ALTER DATABASE {make_url(url).database} SET {setting}")


def build_handler(hf, runs):
    @hf.once("payments/{payment}", keep=True)
    def collect(payment: str) -> str:
        runs.append(payment)
        if payment.startswith("fails"):
            raise ConnectionResetError
        return TEXT

    return collect


@pytest.mark.parametrize(
    ("configured", "expected"), [("0", "5s"), ("1d", "5s"), ("90min", "5s"), ("1500ms", "1500ms")]
)
def test_idle_timeout_is_the_shorter_one_also_behind_a_pooler(
    postgres_server, postgres_url, external_programs, configured, expected
):
    configure(postgres_url, f"idle_in_transaction_session_timeout = '{configured}'")
    with PgBouncer(postgres_server) as bouncer:
        for port in (postgres_server.port, bouncer.port):
            database = Database(
                parse_store_address(postgres_url.replace(f":{postgres_server.port}/", f":{port}/"))
            )
            shown = database.transact(
                lambda each: each.exec_driver_sql(
                    "SHOW idle_in_transaction_session_timeout"
                ).scalar()
            )
            database.close()
            assert shown == expected


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_startup_parameter_that_a_pooler_refuses_is_no_outage(
    postgres_server, postgres_url, external_programs, driver, monkeypatch
):
    direct = postgres_url.replace("+psycopg", f"+{driver}")
    timeout = "?options=-c%20statement_timeout%3D9s"
    refusal = r"startup parameter: (options|geqo).*ALTER ROLE <user> SET <name>"
    with PgBouncer(postgres_server) as bouncer:
        pooled = bouncer.redirect(direct)
        for accepted in (direct + timeout, f"{pooled}?application_name=shop"):
            with holdfast.connect_sync(accepted) as hf, hf.lock("a"):
                assert hf.is_locked("a")
        with (
            holdfast.connect_sync(pooled + timeout) as hf,
            pytest.raises(holdfast.Unsuitable, match=refusal),
        ):
            hf.acquire_lock("a", wait=50)
        monkeypatch.setenv("PGGEQO", "off")
        with holdfast.connect_sync(pooled) as hf, pytest.raises(holdfast.Unsuitable, match=refusal):
            hf.is_locked("a")
        monkeypatch.undo()


@pytest.mark.parametrize(
    ("cause", "is_refusal"),
    [
        ("unsupported startup parameter in options: search_path", True),
        ("unsupported options startup parameter: only '-c config=val' is allowed", True),
        ("no more connections allowed (max_client_conn)", False),
    ],
)
def test_refusals_of_newer_poolers_are_told_from_their_outages(cause, is_refusal):
    error = psycopg.OperationalError(f"connection failed: FATAL:  {cause}")
    explanation = explain_refused_parameter(error, make_url("postgresql://db/shop"))
    assert (explanation is not None) == is_refusal


def test_user_that_a_pooler_does_not_know_is_refused_without_retries(
    postgres_server, postgres_url, external_programs
):
    with PgBouncer(postgres_server) as bouncer:
        stranger = make_url(bouncer.redirect(postgres_url)).set(username="stranger")
        with (
            holdfast.connect_sync(stranger) as hf,
            pytest.raises(holdfast.Unreachable, match="authentication failed") as raised,
        ):
            hf.acquire_lock("a")
    assert "before the timeout" not in str(raised.value)


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
@pytest.mark.parametrize("setting", ["standard_conforming_strings = off", "bytea_output = escape"])
def test_results_do_not_depend_on_how_the_server_escapes(postgres_url, driver, setting):
    configure(postgres_url, setting)
    runs = []
    with holdfast.connect_sync(postgres_url.replace("+psycopg", f"+{driver}")) as hf:
        assert [build_handler(hf, runs)("p") for _ in range(2)] == [TEXT, TEXT]
        with hf.lock("plain") as grant:
            grant.complete("\\x4142", retain=600)
        assert hf.read_lock("plain").closed.result == "\\x4142"
    assert runs == ["p"]


def test_escaped_rows_of_release_0_2_are_read_and_an_unreadable_row_affects_only_its_key(
    postgres_url, caplog
):
    runs = []
    with holdfast.connect_sync(postgres_url) as hf:
        collect = build_handler(hf, runs)
        for payment in ("fails", "fails and is damaged"):
            with pytest.raises(ConnectionResetError):
                collect(payment)
        assert collect("paid") == collect("paid and damaged") == TEXT
        execute(
            postgres_url,
            r"UPDATE holdfast_records SET result = convert_to('\x' || encode(result, 'hex'), 'UTF8')",
        )
        execute(
            postgres_url,
            r"UPDATE holdfast_records SET result = '\x22ff22' WHERE key LIKE '%damaged'",
        )
        closed = list(hf.all_closures())
        assert [each.by for each in closed] == ["in_doubt", "in_doubt", "done", "done"]
        assert [each.doubt.arguments is not None for each in closed[:2]] == [True, False]
        assert (collect("paid"), collect("paid and damaged")) == (TEXT, r'"\xff"')
        for payment in ("fails", "fails and is damaged"):
            with pytest.raises(holdfast.InDoubt):
                collect(payment)
    assert len(runs) == 4
    assert "'payments/fails and is damaged' are unreadable" in caplog.text


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_key_outside_the_encoding_is_refused_at_once_but_a_result_is_stored(
    postgres_server, postgres_url, driver
):
    name = f"{make_url(postgres_url).database}_latin1"
    execute(postgres_url, f"CREATE DATABASE {name} ENCODING 'LATIN1' TEMPLATE template0")
    runs = []
    with holdfast.connect_sync(
        postgres_server.url(name).replace("+psycopg", f"+{driver}"), timeout=3600.0
    ) as hf:
        collect = build_handler(hf, runs)
        with pytest.raises(holdfast.Refused, match=r"cannot store this key.*LATIN1"):
            collect("支付")
        assert collect("é") == collect("é") == TEXT

        @hf.payment(
            "orders/{order}",
            resend_for=3600,
            find=lambda order: None,
            book=lambda outcome, order: None,
        )
        def charge(order: str):
            return holdfast.Declined("余额不足")

        assert charge("1") == charge("1") == holdfast.Declined("余额不足")
    assert runs == ["é"]
