"""Tests that run against every fencing guard, in memory and in SQL: the lowest accepted token never decreases."""

from __future__ import annotations

import itertools
import pickle
import sqlite3
import subprocess
import sys
import threading
import types
from typing import TYPE_CHECKING, Any

import psycopg
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from prometheus_client import CollectorRegistry, Counter, generate_latest
from sqlalchemy import MetaData
from sqlalchemy.dialects import mssql

from holdfast.fencing import REFUSED_TOTAL, MemoryGuard, Stale, checked_keys
from holdfast.fencing.dbapi import DbapiGuard
from holdfast.fencing.sql import SqlGuard, fences_table
from holdfast.fencing.statements import render_statement

if TYPE_CHECKING:
    from conftest import Guard, OnDatabase

pytestmark = pytest.mark.sampled("guard", "guarded", per_file=True)


def test_lower_token_raises_a_stale_error_that_names_it_and_the_highest_token_seen(
    guard: Guard,
) -> None:
    guard.raise_floor("payments/1234/collect", 34)
    with pytest.raises(Stale) as caught:
        guard.raise_floor("payments/1234/collect", 33)
    assert (caught.value.key, caught.value.fence, caught.value.highest) == (
        "payments/1234/collect",
        33,
        34,
    )
    assert "33" in str(caught.value)
    assert "34" in str(caught.value)
    assert guard.highest("payments/1234/collect") == 34


def test_token_equal_to_the_highest_seen_is_accepted(guard: Guard) -> None:
    guard.raise_floor("k", 5)
    guard.raise_floor("k", 5)
    assert guard.highest("k") == 5


def test_high_token_on_one_key_does_not_reject_a_lower_token_on_another_key(guard: Guard) -> None:
    guard.raise_floor("a", 100)
    guard.raise_floor("b", 1)
    assert guard.highest("c") is None


def test_keys_that_differ_in_case_accents_or_trailing_spaces_have_separate_floors(
    guard: Guard,
) -> None:
    keys = [
        "pay/aB",
        "pay/Ab",
        "k",
        "k ",
        "e",
        "é",
        "😀",
        "😁",
        "a\\'%s",
        "x" * 512,
        "x" * 511 + "y",
    ]
    for number, key in enumerate(keys):
        guard.raise_floor(key, 2**53 - 1 - number)
    assert [2**53 - 1 - (guard.highest(key) or 0) for key in keys] == list(range(len(keys)))


def test_token_for_several_keys_is_recorded_for_all_of_them_or_none(guard: Guard) -> None:
    guard.raise_floor("z", 9)
    with pytest.raises(Stale) as caught:
        guard.raise_floor(["a", "z"], 8)
    assert caught.value.key == "z"
    assert guard.highest("a") is None
    guard.raise_floor(["z", "a"], 10)
    assert (guard.highest("a"), guard.highest("z")) == (10, 10)


def test_token_stale_for_one_key_is_recorded_for_no_key_even_if_the_transaction_commits(
    guarded: OnDatabase,
) -> None:
    guarded.raise_floor("z", 9)
    with guarded.transaction() as connection:
        with pytest.raises(Stale) as caught:
            guarded.raise_on(connection, ["a", "z"], 8)
        guarded.write(connection, 8)
    assert (caught.value.key, caught.value.highest) == ("z", 9)
    assert guarded.highest("a") is None
    assert guarded.written() == [8]


EXAMPLES = itertools.count()


class GoneWrong(Exception):
    """An exception that a test raises to roll back a transaction."""


@pytest.mark.parametrize("keys", ["a", ["a", "b"], ["b", "c", "a"]])
def test_recorded_tokens_roll_back_with_the_callers_transaction(
    guarded: OnDatabase, keys: str | list[str]
) -> None:
    def goes_wrong() -> None:
        with guarded.transaction() as connection:
            guarded.raise_on(connection, keys, 5)
            guarded.write(connection, 5)
            raise GoneWrong

    with pytest.raises(GoneWrong):
        goes_wrong()
    assert [guarded.highest(key) for key in "abc"] == [None] * 3
    assert guarded.written() == []


def test_autocommit_connection_is_refused(guarded: OnDatabase) -> None:
    """A fencing token check must refuse a database connection that is in autocommit mode.

    The check locks a row to keep other writers out, and autocommit would release that row before the caller's write.
    """
    with guarded.autocommitting() as connection, pytest.raises(RuntimeError, match="begin a tran"):
        guarded.raise_on(connection, "k", 5)
    assert guarded.highest("k") is None


def test_explicit_begin_on_autocommit_connection_is_accepted() -> None:
    connection = sqlite3.connect(":memory:", isolation_level=None)
    guard = DbapiGuard(sqlite3)
    guard.create(connection)
    connection.execute("BEGIN IMMEDIATE")
    guard.raise_floor(connection, ["a", "b"], 5)
    connection.execute("ROLLBACK")
    assert guard.highest(connection, "a") is None
    connection.close()


@pytest.mark.parametrize("level", ["REPEATABLE READ", "SERIALIZABLE"])
@pytest.mark.parametrize("floor_before", [None, 3])
@pytest.mark.parametrize("keys", ["k", ["a", "k"]])
def test_stale_token_is_rejected_even_in_a_transaction_with_an_outdated_snapshot(
    postgres_url: str, level: str, floor_before: int | None, keys: str | list[str]
) -> None:
    """A stale fencing token must not be accepted by a PostgreSQL transaction that still sees an older state.

    time 0: a transaction takes its snapshot of the database
    time 1: another transaction records token 9 and commits
    time 2: the first transaction presents token 7, and PostgreSQL aborts it with a serialization failure
    """
    guard = DbapiGuard(psycopg)
    address = postgres_url.replace("+psycopg", "", 1)
    with psycopg.connect(address) as later, psycopg.connect(address) as early:
        guard.create(later)
        if floor_before is not None:
            guard.raise_floor(later, "k", floor_before)
        later.commit()
        early.execute(f"SET TRANSACTION ISOLATION LEVEL {level}".encode())
        assert guard.highest(early, "k") == floor_before
        guard.raise_floor(later, "k", 9)
        later.commit()
        with pytest.raises(psycopg.errors.SerializationFailure):
            guard.raise_floor(early, keys, 7)
        early.rollback()
        with pytest.raises(Stale):
            guard.raise_floor(early, keys, 7)


def test_stale_tokens_are_rejected_and_newer_ones_accepted_in_psycopg_pipeline_mode(
    postgres_url: str,
) -> None:
    """A fencing token check must wait for the result of its SQL statement before it accepts or rejects a token.

    In psycopg's pipeline mode, `execute` returns before that result has arrived.
    """
    guard = DbapiGuard(psycopg)
    address = postgres_url.replace("+psycopg", "", 1)
    with psycopg.connect(address) as connection, connection.pipeline():
        guard.create(connection)
        guard.raise_floor(connection, "k", 5)
        guard.raise_floor(connection, ["a", "k"], 6)
        assert guard.highest(connection, "a") == 6
        with pytest.raises(Stale):
            guard.raise_floor(connection, ["a", "k"], 4)
        with pytest.raises(Stale):
            guard.raise_floor(connection, "k", 5)


def test_writer_with_a_higher_fence_sees_the_previous_write_and_then_fences_its_writer_out(
    guarded: OnDatabase,
) -> None:
    """A writer with a higher fencing token must wait for the previous writer's transaction and then see its writes.

    time 0: a writer passes the token check with token 7 and writes, without committing
    time 1: a second writer starts the token check with token 9 and waits
    time 2: the first writer commits, and the second continues
    time 3: the first writer tries again and is rejected as stale
    """
    seen: list[int] = []

    def later() -> None:
        with guarded.transaction() as connection:
            guarded.raise_on(connection, ["k", "l"], 9)
            seen.extend(guarded.written())
            guarded.write(connection, 9)

    with guarded.transaction() as connection:
        guarded.raise_on(connection, ["k", "l"], 7)
        guarded.write(connection, 7)
        thread = threading.Thread(target=later)
        thread.start()
    thread.join()
    assert seen == [7]
    with pytest.raises(Stale):
        guarded.raise_floor("k", 7)
    assert guarded.written() == [7, 9]


@pytest.mark.parametrize("fence", [None, True, "7", 7.0])
def test_non_integer_fence_raises_type_error(guard: Guard, fence: object) -> None:
    """A fencing token check must raise `TypeError` for a token that is not an integer.

    In particular, a grant without a fencing token has `fence=None`, which must never be accepted or treated as zero.
    """
    with pytest.raises(TypeError, match="a fence must be an integer"):
        guard.raise_floor("k", fence)  # type: ignore[arg-type]


@pytest.mark.parametrize("fence", [0, -1, 2**53])
def test_a_fence_out_of_range_is_refused(guard: Guard, fence: int) -> None:
    with pytest.raises(ValueError, match="a fence must be between"):
        guard.raise_floor("k", fence)


@pytest.mark.parametrize("key", ["", "x" * 513, "é" * 257, "a\x00b", "a\nb", "\ud800"])
def test_invalid_key_raises_value_error(guard: Guard, key: str) -> None:
    with pytest.raises(ValueError, match="a key"):
        guard.raise_floor(key, 1)


def test_keys_are_sorted_bytewise_and_deduplicated() -> None:
    """A fencing token check locks one database row per key, and must lock those rows in sorted order.

    Otherwise two writers with overlapping keys could deadlock.
    """
    assert checked_keys(["b", "a", "\U0001f600", "ﬀ", "a"]) == ("a", "b", "ﬀ", "\U0001f600")
    with pytest.raises(ValueError, match="keys are needed"):
        checked_keys([])


@pytest.mark.slow
@settings(
    max_examples=25, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
@given(
    calls=st.lists(
        st.tuples(
            st.lists(st.sampled_from("abc"), min_size=1, max_size=3, unique=True),
            st.integers(1, 20),
        ),
        max_size=12,
    ),
)
def test_highest_recorded_token_never_decreases_under_random_calls(
    guard: Guard, calls: list[tuple[list[str], int]]
) -> None:
    example = next(EXAMPLES)  # the fixture lives through all of them
    model: dict[str, int] = {}
    refused = len(guard.refused)
    for letters, fence in calls:
        keys = [f"{example}/{letter}" for letter in letters]
        is_stale = any(model.get(key, 0) > fence for key in keys)
        try:
            guard.raise_floor(keys, fence)
        except Stale as stale:
            assert is_stale
            highest = stale.highest, model[stale.key]
            refused += 1
            assert highest[0] == highest[1] > fence
        else:
            assert not is_stale
            model.update(dict.fromkeys(keys, fence))
        assert {key: guard.highest(key) for key in keys} == {key: model.get(key) for key in keys}
    assert len(guard.refused) == refused, "each refusal is counted once"


def test_memory_guard_keeps_the_highest_fence_under_concurrent_threads() -> None:
    guard = MemoryGuard()
    start = threading.Barrier(8)

    def write(fence: int) -> None:
        start.wait()
        for _ in range(200):
            try:
                guard.raise_floor("k", fence)
            except Stale as stale:
                assert stale.highest > fence  # noqa: PT017 - in a thread, where `raises` cannot collect

    threads = [threading.Thread(target=write, args=(fence,)) for fence in range(1, 9)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert guard.highest("k") == 8


def test_stale_error_survives_pickling() -> None:
    """The `Stale` error for an outdated fencing token must survive pickling, so that it can leave a process pool."""
    copy = pickle.loads(pickle.dumps(Stale("k", 1, 2)))  # noqa: S301 - our own bytes
    assert (copy.key, copy.fence, copy.highest) == ("k", 1, 2)


def test_unsupported_database_dialect_is_rejected() -> None:
    class FakeConnection:
        dialect = mssql.dialect()

    guard = SqlGuard(fences_table(MetaData()))
    with pytest.raises(
        NotImplementedError, match="postgresql, sqlite, mysql, mariadb, not on mssql"
    ):
        guard.raise_floor(FakeConnection(), "k", 1)  # type: ignore[arg-type]


def test_importing_the_fencing_package_loads_no_optional_dependency() -> None:
    code = (
        "import sys, holdfast.fencing.dbapi, holdfast.fencing.postgres, holdfast.fencing.idempotency\n"
        "sys.exit(bool({m.split('.')[0] for m in sys.modules} & {'sqlalchemy', 'psycopg', 'pymysql', 'prometheus_client'}))"
    )
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0  # noqa: S603 - our own interpreter


def test_unsupported_dbapi_driver_or_table_name_is_rejected() -> None:
    with pytest.raises(NotImplementedError, match="mariadb, not on pymssql"):
        DbapiGuard(_driver("pymssql", "pyformat"))
    with pytest.raises(ValueError, match="a table name must be"):
        DbapiGuard(sqlite3, table="fences; DROP TABLE fences")


@pytest.mark.parametrize(
    ("paramstyle", "statement", "parameters"),
    [
        ("qmark", 'IN "a %" ? = ? 5%', ("k", 7)),
        ("format", 'IN "a %" %s = %s 5%%', ("k", 7)),
        ("pyformat", 'IN "a %" %(key)s = %(fence)s 5%%', {"key": "k", "fence": 7}),
        ("named", 'IN "a %" :key = :fence 5%', {"key": "k", "fence": 7}),
        ("numeric", 'IN "a %" :1 = :2 5%', ("k", 7)),
        ("numeric_dollar", 'IN "a %" $1 = $2 5%', ("k", 7)),
    ],
)
def test_statements_render_in_every_pep_249_paramstyle(
    paramstyle: str, statement: str, parameters: object
) -> None:
    """The SQL for fencing token checks must be valid in every placeholder style that Python database drivers use.

    A literal percent sign must be doubled only in the styles whose placeholders begin with a percent sign.
    """
    values = {"fence": 7, "key": "k"}
    template = "IN {table} {key} = {fence} 5%"
    assert render_statement(template, values, table='"a %"', paramstyle=paramstyle) == (
        statement,
        parameters,
    )


def test_unknown_paramstyle_is_rejected() -> None:
    with pytest.raises(NotImplementedError, match="not defined by PEP 249"):
        render_statement("{key}", {"key": 1}, table="t", paramstyle="mustache")


def test_on_refused_callback_feeds_prometheus_counter() -> None:
    registry = CollectorRegistry()
    counter = Counter(REFUSED_TOTAL, "Writes that came with a stale fence.", registry=registry)
    guard = MemoryGuard(on_refused=lambda _stale: counter.inc())
    guard.raise_floor("k", 5)
    for _ in range(2):
        with pytest.raises(Stale):
            guard.raise_floor("k", 4)
    assert b"\nholdfast_fence_refused_total 2.0\n" in generate_latest(registry)


def test_stale_token_error_is_still_raised_when_the_on_refused_callback_fails(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """A write with an outdated fencing token must raise `Stale` even if the user's `on_refused` callback fails.

    A caller that got the callback's error instead might retry the rejected write.
    """

    def fails(_stale: Stale) -> None:
        raise OSError("the registry is gone")

    guard = MemoryGuard(on_refused=fails)
    guard.raise_floor("k", 5)
    with pytest.raises(Stale):
        guard.raise_floor("k", 4)
    assert "the registry is gone" in caplog.text


def _driver(name: str, paramstyle: str) -> Any:
    module = types.ModuleType(name)
    module.__dict__["paramstyle"] = paramstyle
    return module
