"""Tests that the ledger distinguishes success, refusal and unknown outcome when its database fails during a call."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any

import pytest
from lossy_line import LossyLine
from sqlalchemy import create_engine, event, make_url, text
from sqlalchemy.exc import DBAPIError, OperationalError

from holdfast import UnknownOutcome
from holdfast_ledger import CommitUnknown, Duplicate, Ledger
from holdfast_ledger.database import ATTEMPTS_MAX
from kit.mysql import BOTH
from kit.waiting import block_until

if TYPE_CHECKING:
    from collections.abc import Iterator

    from sqlalchemy import Connection

pytestmark = pytest.mark.sampled("target", per_file=True)

KEY = "payments/1234/collect"
COMMIT = b"COMMIT\0"
"""The statement alone: READ COMMITTED has the word too."""
WAIT_MS = 500
"""Short, but no pause between two statements is as long, after which the server would end the transaction."""
ORDER: dict[str, Any] = {"payment": "p-1", "customer": "1234", "amount": 1999, "currency": "EUR"}


@pytest.fixture
def line(postgres_url: str) -> Iterator[LossyLine]:
    with LossyLine(make_url(postgres_url).port or 5432) as opened:
        yield opened


@pytest.fixture
def behind(line: LossyLine, postgres_url: str) -> Iterator[Ledger]:
    """Yield a ledger that reaches PostgreSQL through the `LossyLine` proxy."""
    url = make_url(postgres_url).set(host="127.0.0.1", port=line.port)
    with Ledger(url.render_as_string(hide_password=False)) as opened:
        yield opened


def test_lost_commit_response_raises_unknown_outcome_and_the_retry_raises_duplicate(
    behind: Ledger, line: LossyLine
) -> None:
    line.break_once(COMMIT, "after")
    with pytest.raises(CommitUnknown) as caught:
        behind.capture(KEY, **ORDER, fence=7)
    assert isinstance(caught.value, UnknownOutcome)
    with pytest.raises(Duplicate) as again:
        behind.capture(KEY, **ORDER, fence=7)
    assert again.value.differences == ()
    assert behind.check_balanced().captures == 1


@pytest.mark.parametrize("when", ["before", "after"])
def test_lost_commit_on_mariadb_is_unknown_while_an_earlier_disconnect_is_retried(
    mariadb_url: str, when: Any
) -> None:
    url = make_url(mariadb_url)
    with LossyLine(url.port or 0) as line, Ledger(url.set(port=line.port)) as ledger:
        line.break_once(b"\3COMMIT", when)
        with pytest.raises(CommitUnknown):
            ledger.capture(KEY, **ORDER, fence=7)
        line.break_once(b"INSERT INTO payment_locks", when)
        ledger.capture(KEY, **ORDER, fence=7, exist_ok=True)
        assert (line.breaks, ledger.check_balanced().entries) == (2, 2)


def test_lost_commit_request_raises_unknown_outcome_and_the_retry_captures_once(
    behind: Ledger, line: LossyLine
) -> None:
    """If the database connection breaks during COMMIT, the ledger must report that the outcome is unknown.

    It cannot tell whether the request or only the response was lost. A retry must book the payment exactly once.
    """
    line.break_once(COMMIT, "before")
    with pytest.raises(CommitUnknown):
        behind.capture(KEY, **ORDER, fence=7)
    behind.capture(KEY, **ORDER, fence=7)
    assert behind.check_balanced().captures == 1
    assert line.breaks == 1


def test_recording_a_fencing_token_can_be_retried_after_a_lost_commit_response(
    behind: Ledger, line: LossyLine
) -> None:
    line.break_once(COMMIT, "after")
    with pytest.raises(CommitUnknown):
        behind.raise_floor(KEY, 7)
    behind.raise_floor(KEY, 7)
    assert behind.floor(KEY) == 7


@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize(
    "word",
    [
        b"INSERT INTO public.fences",
        b"INSERT INTO public.payments",
        b"INSERT INTO public.entries",
        b"lock_timeout",
    ],
)
def test_disconnect_before_commit_is_retried_and_captures_once(
    behind: Ledger, line: LossyLine, word: bytes, when: Any
) -> None:
    """A transaction that was cut off before COMMIT had no effect, so the ledger can safely retry it."""
    line.break_once(word, when)
    behind.capture(KEY, **ORDER, fence=7)
    assert line.breaks == 1
    books = behind.check_balanced()
    assert (books.captures, books.entries) == (1, 2)


@pytest.mark.parametrize("when", ["before", "after"])
def test_read_is_retried_after_disconnect(behind: Ledger, line: LossyLine, when: Any) -> None:
    behind.capture(KEY, **ORDER, fence=7)
    line.break_once(b"SELECT public.payments", when)
    assert behind.payment("p-1") is not None
    assert line.breaks == 1


def test_unreachable_database_raises_after_bounded_retries_without_effect(
    postgres_url: str,
) -> None:
    with (
        LossyLine(make_url(postgres_url).port or 5432) as line,
        Ledger(
            make_url(postgres_url)
            .set(host="127.0.0.1", port=line.port)
            .render_as_string(hide_password=False)
        ) as ledger,
    ):
        attempts: list[str] = []

        @event.listens_for(ledger._database.engine, "before_cursor_execute")
        def cut_again(_connection: object, _cursor: object, statement: str, *_more: object) -> None:
            if statement.startswith("INSERT INTO public.fences"):
                attempts.append(statement)
                line.break_once(b"INSERT INTO public.fences", "before")

        with pytest.raises(OperationalError):
            ledger.raise_floor(KEY, 7)
        assert len(attempts) == ATTEMPTS_MAX
        event.remove(ledger._database.engine, "before_cursor_execute", cut_again)
        assert ledger.floor(KEY) is None


def test_deadlock_with_external_transaction_is_retried_and_captures_once(postgres_url: str) -> None:
    """The ledger retries a transaction that PostgreSQL aborted to resolve a deadlock.

    time 0: an external transaction locks key `b`
    time 1: the ledger locks `a` and waits for `b`
    time 2: the external transaction requests `a`, and PostgreSQL aborts the ledger's transaction
    """
    stranger = create_engine(postgres_url)
    with Ledger(postgres_url) as ledger, ThreadPoolExecutor(1) as pool:
        ledger.raise_floor(["a", "b"], 1)
        with stranger.connect() as other:
            lock = text("SELECT 1 FROM fences WHERE key = :key FOR UPDATE")
            # The victim is whoever waits for longer than this: the ledger, since the stranger would wait a minute.
            other.execute(text("SET LOCAL deadlock_timeout = '60s'"))
            other.execute(lock, {"key": "b"})
            capture = pool.submit(ledger.capture, ["a", "b"], **ORDER, fence=7)
            until_somebody_waits(postgres_url)
            other.execute(lock, {"key": "a"})  # granted when the ledger's transaction was ended
            other.rollback()
        assert capture.result().fence == 7
        assert ledger.check_balanced().entries == 2
    stranger.dispose()


def until_somebody_waits(url: str) -> None:
    """Wait until PostgreSQL reports a connection that is waiting for a lock."""
    watcher = create_engine(url, isolation_level="AUTOCOMMIT")
    waiting = text(
        "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database()"
    )
    with watcher.connect() as connection:
        block_until(lambda: connection.execute(waiting).scalar_one())
    watcher.dispose()


@pytest.mark.slow
def test_wait_for_row_locked_by_frozen_worker_times_out(target: str) -> None:
    with Ledger(target) as frozen, Ledger(target, lock_wait_ms=WAIT_MS) as next_holder:
        with frozen._database.engine.begin() as connection:
            frozen._guard.raise_floor(connection, KEY, 7)
            with pytest.raises(OperationalError):
                next_holder.raise_floor(KEY, 9)
        next_holder.raise_floor(KEY, 9)
        assert next_holder.floor(KEY) == 9


@pytest.mark.parametrize(
    "target",
    [pytest.param("postgresql", marks=pytest.mark.needs("postgres_server")), *BOTH],
    indirect=True,
)
def test_server_aborts_idle_transaction_of_stalled_worker(target: str) -> None:
    with Ledger(target, lock_wait_ms=WAIT_MS) as frozen, Ledger(target) as next_holder:
        with frozen._database.engine.connect() as connection:
            connection.begin()
            frozen._guard.raise_floor(connection, KEY, 7)
            next_holder.raise_floor(KEY, 9)  # waits until the server has ended the other
            with pytest.raises(DBAPIError):
                connection.execute(text("SELECT 1"))
        assert next_holder.floor(KEY) == 9


def test_balance_check_reads_consistent_snapshot(target: str) -> None:
    with Ledger(target) as ledger, Ledger(target) as writer:
        ledger.capture(KEY, **ORDER, fence=7)
        numbers = iter(range(2, 100))
        captured: list[int] = []

        @event.listens_for(ledger._database.engine, "after_cursor_execute")
        def capture_one_more(
            connection: Connection, _cursor: object, statement: str, *_more: object
        ) -> None:
            if statement.startswith("SELECT") and "set_config" not in statement:
                number = next(numbers)
                writer.capture(KEY, **(ORDER | {"payment": f"p-{number}"}), fence=7)
                captured.append(number)

        assert ledger.check_balanced().captures == 1
        assert len(captured) >= 4, "something was captured after each statement"
        assert writer.check_balanced().captures == 1 + len(captured)


def test_writers_of_different_keys_do_not_wait_for_each_other(postgres_url: str) -> None:
    with Ledger(postgres_url) as one, Ledger(postgres_url, lock_wait_ms=5_000) as other:
        one.capture("k0", **(ORDER | {"payment": "p-0"}), fence=1)  # so the accounts exist
        with one._database.engine.begin() as connection:
            one._guard.raise_floor(connection, "k1", 7)
            other.capture("k2", **ORDER, fence=8)
        assert other.check_balanced().captures == 2


def test_balance_check_plans_no_nested_loop_before_the_tables_are_analyzed(
    postgres_url: str,
) -> None:
    plans: list[str] = []
    with Ledger(postgres_url) as ledger:
        ledger.capture(KEY, **ORDER, fence=7)

        @event.listens_for(ledger._database.engine, "before_cursor_execute")
        def explain(
            _connection: object, cursor: Any, statement: str, values: Any, *_: object
        ) -> None:
            if " JOIN " in statement:
                cursor.execute(f"EXPLAIN {statement}", values)
                plans.append(str(cursor.fetchall()))

        assert ledger.check_balanced().captures == 1
    assert plans
    assert not any("Nested Loop" in each for each in plans)
