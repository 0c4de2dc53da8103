"""Tests of the transactions that a blocking caller's own thread sends to PostgreSQL: signals, delays and server settings."""

from __future__ import annotations

import itertools
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import psycopg
import pytest
import sqlalchemy as sa

import holdfast
from holdfast.runtime import threads, work_queue
from holdfast.stores import direct_calls
from holdfast.stores.connection.transport import NoResponse, NotSent
from holdfast.stores.sql.connections import deadlines, pipeline
from holdfast.stores.sql.dialect import fast_conditions
from holdfast.stores.sql.postgresql import poolers
from holdfast.stores.sql.postgresql.pipeline import LibpqPipeline
from holdfast_jepsen.servers.postgres import PostgresServer
from interruption import blocking_sweeps
from kit.pgbouncer import PgBouncer
from kit.waiting import block_until

pytestmark = pytest.mark.slow

OWN = "FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'holdfast'"


@pytest.fixture(autouse=True)
def own_batches(monkeypatch):
    """Record the row of each batch that a calling thread has finished. A slow response does not turn that path off."""
    rows, run = [], LibpqPipeline.run_unattended

    def record(*call):
        row = run(*call)
        rows.append(row)
        return row

    monkeypatch.setattr(threads, "has_greenlets", lambda: False)  # other tests import gevent
    monkeypatch.setattr(work_queue, "has_greenlets", lambda: False)
    monkeypatch.setattr(direct_calls, "PAUSE_SECONDS", 0.0)
    monkeypatch.setattr(LibpqPipeline, "run_unattended", record)
    return rows


def connect_admin(url):
    return psycopg.connect(url.replace("+psycopg", ""), autocommit=True)


def count_connections(admin, condition="true"):
    return admin.execute(f"SELECT count(*) {OWN} AND {condition}").fetchone()[0]


def cycle(hf, key="warm"):
    with hf.lock(key, wait=30) as grant:
        return grant.fence


@contextmanager
def connect(url):
    with holdfast.connect_sync(url, ttl=3_600.0) as hf:
        for _ in range(8):  # starts the worker threads
            cycle(hf)
        yield hf


def get_database(hf):
    return hf._ensure_loop_thread().client._transport._store._database


def handle_signal_before(monkeypatch, owner, step, handler):
    """Call `handler` once, when this thread next reaches the method `step`. Return a list that then gets its result."""
    original = getattr(owner, step)
    caller = threading.current_thread()
    results = []

    def interrupted(*call):
        if threading.current_thread() is caller:
            monkeypatch.setattr(owner, step, original)
            results.append(handler())
        return original(*call)

    monkeypatch.setattr(owner, step, interrupted)
    return results


def acquire_until(hf, results):
    keys = (f"k{number}" for number in itertools.count())
    block_until(lambda: hf.acquire_lock(next(keys)) and results)


def interrupt():
    raise InterruptedError


def record_setting(admin, name):
    """Make each write of a lock store its transaction's value of the setting `name` in the table `seen`."""
    admin.execute(
        "CREATE TABLE seen (number serial, value text);"  # noqa: S608 - a constant
        " CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS"
        f" $$ BEGIN INSERT INTO seen (value) VALUES (current_setting('{name}')); RETURN NULL; END $$;"
        " CREATE TRIGGER note AFTER UPDATE ON holdfast_locks EXECUTE FUNCTION note()"
    )


@blocking_sweeps.IGNORE_ABANDONED_OBJECTS
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "call", [blocking_sweeps.lock, pytest.param(blocking_sweeps.once, marks=pytest.mark.release)]
)
def test_interrupt_at_any_step_leaves_no_transaction_and_no_lock(postgres_url, own_batches, call):
    visited, places, quiet_calls = set(), [], 0
    with (
        connect(postgres_url) as hf,
        connect_admin(postgres_url) as admin,
        connect(f"{postgres_url}?application_name=other") as other,
    ):
        assert hf.acquire_lock("bystander")
        for step in range(blocking_sweeps.CALLS_MAX):
            own_batches.clear()
            block_until(lambda: cycle(hf) and own_batches)
            interrupter = blocking_sweeps.Interrupter(visited)
            interrupter.run(call(hf, f"step/{step}", 0.0, lambda: None))
            places.append(interrupter.place)
            with suppress(holdfast.AlreadyDone, holdfast.InDoubt):  # no attempt has the key then
                assert cycle(other, f"step/{step}"), interrupter.place
            quiet_calls = 0 if interrupter.place else quiet_calls + 1
            if quiet_calls == blocking_sweeps.QUIET_CALLS:
                break
        block_until(lambda: count_connections(admin, "xact_start IS NOT NULL") == 0)
        assert count_connections(admin) <= 11
        assert hf.release_lock("bystander")
    assert quiet_calls == blocking_sweeps.QUIET_CALLS
    assert any("_send_all" in each for each in places)


def test_server_commits_while_a_handler_stops_the_caller_and_uses_the_client(
    postgres_url, monkeypatch
):
    def use_client():
        block_until(lambda: count_connections(admin, "xact_start IS NOT NULL") == 0)
        return cycle(hf, "of the handler")

    with connect(postgres_url) as hf, connect_admin(postgres_url) as admin:
        fences = handle_signal_before(monkeypatch, LibpqPipeline, "_receive_all", use_client)
        block_until(lambda: cycle(hf, "k") and fences)
        assert not hf.read_lock("k").holders


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize("step", ["_send_all", "_receive_all"])
def test_child_that_a_handler_forks_does_not_get_its_parents_lock(postgres_url, monkeypatch, step):
    parent = os.getpid()

    def fork_and_await_child():
        child = os.fork()
        return child and os.waitpid(child, 0)[1]

    with connect(postgres_url) as hf:
        statuses = handle_signal_before(monkeypatch, LibpqPipeline, step, fork_and_await_child)
        is_refused = False
        try:
            acquire_until(hf, statuses)
        except holdfast.ClientClosed:
            is_refused = True
        finally:
            if os.getpid() != parent:
                os._exit(0 if is_refused else 1)
        assert statuses == [0]
        assert not is_refused
        assert get_database(hf)._kept.lost == 0


@pytest.mark.parametrize("step", ["_send_all", "_receive_all"])
def test_handler_that_closes_the_client_and_raises_leaves_no_connection(
    postgres_url, monkeypatch, step
):
    def close_and_interrupt():
        hf.close()
        interrupt()

    with connect(postgres_url) as hf, connect_admin(postgres_url) as admin:
        database = get_database(hf)
        handle_signal_before(monkeypatch, LibpqPipeline, step, close_and_interrupt)
        with pytest.raises(InterruptedError):
            acquire_until(hf, [])
        block_until(lambda: count_connections(admin) == 0)
        assert len(database._kept) == 0


def test_two_interrupts_in_a_row_cost_neither_the_fast_path_nor_the_pool(
    postgres_url, monkeypatch, own_batches
):
    def interrupt_twice():
        handle_signal_before(monkeypatch, threads.DaemonThreadPool, "run_blocking", interrupt)
        interrupt()

    with connect(postgres_url) as hf:
        pool = get_database(hf).engine.pool
        handle_signal_before(monkeypatch, LibpqPipeline, "_receive_all", interrupt_twice)
        with pytest.raises(InterruptedError):
            acquire_until(hf, [])
        own_batches.clear()
        block_until(lambda: cycle(hf) and own_batches)
        assert get_database(hf).engine.pool is pool


def test_late_response_grants_once_and_costs_no_connection(postgres_url, monkeypatch):
    late, finish = [], LibpqPipeline.finish_abandoned
    monkeypatch.setattr(
        LibpqPipeline, "finish_abandoned", lambda *call, **how: late.append(finish(*call, **how))
    )
    monkeypatch.setattr(deadlines, "_tidy_up", lambda _: None)  # it would not wait for the response
    keys = (f"k{number}" for number in itertools.count())

    def acquire_late():
        key = next(keys)
        cycle(hf)
        with blocker.transaction():
            blocker.execute("LOCK holdfast_locks")
            granted = thread.submit(hf.acquire_lock, key)
            # The second one is the event loop's copy of the request.
            block_until(lambda: count_connections(admin, "wait_event_type = 'Lock'") >= 2)
        assert granted.result()
        assert thread.submit(hf.grant_of, key).result().previous is None
        return late

    with (
        connect(postgres_url) as hf,
        connect_admin(postgres_url) as admin,
        connect_admin(postgres_url) as blocker,
        ThreadPoolExecutor(1) as thread,
    ):
        block_until(acquire_late)
        assert get_database(hf)._kept.lost == 0


@pytest.mark.parametrize(("state", "outcome"), [("40003", NoResponse), ("23505", NotSent)])
def test_failed_implicit_commit_is_unknown_unless_its_error_means_a_rollback(
    postgres_url, state, outcome
):
    def write(connection):
        pipeline.send_commit(connection)
        with pytest.raises(outcome):
            pipeline.get_pipeline(connection).run_unattended(30, connection, [insert], {})

    insert = sa.text("INSERT INTO notes DEFAULT VALUES")
    with connect(postgres_url) as hf, connect_admin(postgres_url) as admin:
        admin.execute(
            "CREATE TABLE notes (); CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS"
            f" $$ BEGIN RAISE SQLSTATE '{state}'; END $$;"
            " CREATE CONSTRAINT TRIGGER fail AFTER INSERT ON notes INITIALLY DEFERRED"
            " FOR EACH ROW EXECUTE FUNCTION fail()"
        )
        get_database(hf).transact(write)


def test_token_of_the_calling_thread_is_kept_as_a_witness(postgres_url, own_batches):
    def cycle_on_this_thread():
        own_batches.clear()
        fence = cycle(hf)
        assert [each.token for each in get_database(hf)._losses._witnesses.list_seen()] == [fence]
        return len(own_batches) == 2 and None not in own_batches

    with connect(postgres_url) as hf:
        block_until(cycle_on_this_thread)


def test_many_callers_do_not_multiply_the_connections(postgres_url):
    with (
        connect(postgres_url) as hf,
        connect_admin(postgres_url) as admin,
        ThreadPoolExecutor(32) as pool,
    ):
        fences = pool.map(lambda number: cycle(hf, f"k{number}"), range(500))
        assert max(count_connections(admin) for _ in fences) <= 11


@pytest.mark.parametrize("level", ["read committed", "repeatable read", "serializable"])
@pytest.mark.parametrize("is_pooled", [False, True], ids=["direct", "pooled"])
def test_locks_are_read_committed_whatever_the_default_of_the_server(
    postgres_url, postgres_server, external_programs, own_batches, level, is_pooled
):
    with connect_admin(postgres_url) as admin, PgBouncer(postgres_server) as bouncer:
        admin.execute(
            f"ALTER DATABASE {admin.info.dbname} SET default_transaction_isolation = '{level}'"
        )
        port = bouncer.port if is_pooled else postgres_server.port
        with connect(postgres_url.replace(f":{postgres_server.port}/", f":{port}/")) as hf:
            record_setting(admin, "transaction_isolation")
            for number in range(10):
                cycle(hf, f"k{number}")
        assert admin.execute("SELECT DISTINCT value FROM seen").fetchall() == [("read committed",)]
    assert bool(own_batches) == (level == "read committed" or not is_pooled)


def test_commits_of_the_calling_thread_adopt_remote_apply(
    external_programs, own_batches, monkeypatch
):
    monkeypatch.setattr(fast_conditions, "ACKNOWLEDGED_MAX", 10_000)
    with (
        PostgresServer(["fsync=off"]) as server,
        connect(server.url()) as hf,
        connect_admin(server.url()) as admin,
    ):
        record_setting(admin, "synchronous_commit")
        for configured, used in (("off", {"on"}), ("remote_apply", {"on", "remote_apply"})):
            admin.execute(f"ALTER SYSTEM SET synchronous_commit = {configured}")
            admin.execute("SELECT pg_reload_conf()")
            block_until(
                lambda now=configured: admin.execute("SHOW synchronous_commit").fetchone() == (now,)
            )
            for _ in range(poolers.TRANSACTIONS_PER_REVIEW):
                cycle(hf)
            seen = {value for (value,) in admin.execute("SELECT value FROM seen")}
            assert seen == used
    assert own_batches


def test_restart_that_a_pooler_hides_is_noticed_before_the_next_grant(
    external_programs, monkeypatch
):
    monkeypatch.setattr(deadlines, "_tidy_up", lambda _: None)  # it would end the loans meanwhile
    with (
        PostgresServer() as server,
        PgBouncer(server) as bouncer,
        connect(server.url().replace(f":{server.port}/", f":{bouncer.port}/")) as hf,
    ):
        before = cycle(hf)
        server.crash()
        server.start()
        assert cycle(hf) > before + 1_000  # the check of the tables makes the tokens skip ahead
