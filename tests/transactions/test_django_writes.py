"""Tests of plain locks in Django: a transaction keeps the locks under which it writes, and does not go on after a loss."""

from __future__ import annotations

import gc
import pickle
import sqlite3
import subprocess
import sys
import unittest
from contextlib import closing, nullcontext, suppress

import pytest
from celery.exceptions import Retry
from django import test as django_test
from django.core.handlers.base import BaseHandler
from django.core.management import CommandError, call_command
from django.db import connections, transaction

import holdfast
from holdfast.contrib.celery import LockedTask, client_of
from holdfast.contrib.django import LockedCommand, get_client
from holdfast.locks.transactions.django_commits import NEWEST_LOCKS_CHECKED
from holdfast.locks.transactions.kept_locks import _KeptLock
from holdfast.runtime import exit_codes
from kit.timings import durations
from kit.waiting import block_until

from ..contrib.celery_tasks.test_celery_outcomes import KEY, payments
from .test_kept_holds import timed
from .test_transaction_locks import fail, state
from .test_transactions import (
    CREATE,
    DjangoDatabase,
    Shop,
    ViewFailed,
    open_shop,
    rolled_back,
    shop,
    warnings_in,
)

__all__ = ["durations", "payments", "shop", "timed"]

plain_and_named = pytest.mark.parametrize("options", [{}, {"transaction": True}])
LASTING_WRAPPERS = ["_UseWrapper"]


@pytest.fixture
def kind():
    return DjangoDatabase


@pytest.fixture
def other_database(tmp_path):
    """Yield a further database, to which no thread has connected."""
    with closing(sqlite3.connect(tmp_path / "other.db")) as connection:
        connection.execute(CREATE)
    with closing(DjangoDatabase(f"sqlite:///{tmp_path}/other.db")) as database:
        yield database


def write(shop, key="k", **options):
    with shop.hf.lock(key, **options) as grant:
        shop.book(key)
    return grant


def count_rows(shop):
    return len(shop.database.execute("SELECT * FROM orders"))


def connection_of(shop):
    return connections[shop.database.alias]


def list_wrappers(connection):
    return [type(each).__name__ for each in connection.execute_wrappers]


# -- keeping


def test_lock_lasts_until_the_end_of_the_transaction_in_which_it_wrote(shop, caplog):
    with rolled_back(shop.database.begin()):
        write(shop)
        assert state(shop) == "held"
    assert state(shop) == "failed"
    with shop.database.begin():
        write(shop)
        assert state(shop) == "held"
    assert (state(shop), warnings_in(caplog)) == ("released", [])
    assert list_wrappers(connection_of(shop)) == LASTING_WRAPPERS


def test_lock_ends_with_its_block_after_a_read_an_autocommit_or_with_the_option(shop):
    write(shop, "autocommit")
    with shop.database.begin():
        shop.book("earlier")
        write(shop, "option", transaction=False)
        with shop.hf.lock("read"), shop.database.savepoint():
            count_rows(shop)
        assert {state(shop, key) for key in ("autocommit", "option", "read")} == {"released"}
    assert list_wrappers(connection_of(shop)) == LASTING_WRAPPERS


def test_locks_share_the_first_commit_callback_which_outlasts_savepoints(shop):
    seen = []
    with shop.database.begin():
        transaction.on_commit(lambda: seen.append(state(shop)), shop.database.alias)
        with rolled_back(shop.database.savepoint()), rolled_back(shop.database.savepoint()):
            write(shop)
            transaction.on_commit(fail, shop.database.alias)
        write(shop, "j")
        gc.collect()
        assert (state(shop), len(connection_of(shop).run_on_commit)) == ("held", 2)
    assert (seen, state(shop, "j")) == (["released"], "released")


def test_rollback_after_that_of_a_savepoint_frees_the_key(shop):
    with rolled_back(shop.database.begin()), rolled_back(shop.database.savepoint()):
        write(shop)
    assert state(shop) == "failed"


def test_commit_callback_that_writes_in_a_transaction_of_its_own_keeps_the_key_again(shop):
    seen = []

    def follow_up():
        with shop.database.begin():
            write(shop)
            seen.append(state(shop))

    with shop.database.begin():
        transaction.on_commit(follow_up, shop.database.alias)
        write(shop)
    assert (seen, state(shop)) == (["held"], "released")


def test_database_that_connects_and_begins_after_the_grant_keeps_the_key(shop, other_database):
    lock = shop.hf.lock("k")
    lock.acquire()
    with other_database.begin():
        other_database.execute("INSERT INTO orders VALUES ('o')")
        lock.release()
        assert state(shop) == "held"
    assert state(shop) == "released"
    assert list_wrappers(connections[other_database.alias]) == LASTING_WRAPPERS


def test_atomic_requests_keep_the_key_until_the_last_database_commits(shop, other_database):
    seen = []
    for each in (shop.database, other_database):
        connections.settings[each.alias]["ATOMIC_REQUESTS"] = True

    def view(_request):
        for each in (shop.database, other_database):
            transaction.on_commit(lambda: seen.append(state(shop)), each.alias)
        with shop.hf.lock("k"):
            shop.book("o")
            other_database.execute("INSERT INTO orders VALUES ('o')")

    BaseHandler().make_view_atomic(view)(None)
    assert seen == ["held", "released"]


def test_release_on_another_thread_leaves_the_key_to_the_transaction(shop):
    with shop.database.begin():
        grant = shop.hf.lock("k").acquire()
        shop.book("o")
        shop.in_other_thread(lambda: shop.hf.release_lock(grant)).result(50)
        assert state(shop) == "held"
    assert (state(shop), count_rows(shop)) == ("released", 1)
    assert list_wrappers(connection_of(shop)) == LASTING_WRAPPERS


def test_wrapper_of_the_application_may_end_before_the_lock(shop):
    lock = shop.hf.lock("k")
    with shop.database.begin():
        with connection_of(shop).execute_wrapper(lambda execute, *given: execute(*given)):
            lock.acquire()
        shop.book("o")
        lock.release()
        assert state(shop) == "held"
    assert list_wrappers(connection_of(shop)) == LASTING_WRAPPERS


def test_refused_complete_does_not_end_the_watch_of_writes(shop):
    lock = shop.hf.lock("k")
    grant = lock.acquire()
    with shop.database.begin():
        shop.book("o")
        with pytest.raises(RuntimeError, match="commit first"):
            grant.complete("done", retain=60)
    with shop.database.begin():
        shop.book("p")
        lock.release()
        assert state(shop) == "held"


def test_lock_in_a_test_case_keeps_nothing(shop):
    class Case(django_test.TestCase):
        databases = frozenset([shop.database.alias])

        def runTest(self):
            with (
                self.captureOnCommitCallbacks(using=shop.database.alias) as callbacks,
                shop.database.begin(),
            ):
                write(shop)
            assert (state(shop), callbacks) == ("released", [])

    result = unittest.TestSuite([Case()]).run(unittest.TestResult())
    assert (result.testsRun, result.errors, result.failures) == (1, [], [])


def test_function_call_keeps_the_key_only_if_it_has_written(shop):
    driver_connection = connection_of(shop).connection
    insert = "INSERT INTO orders VALUES ('o')"
    driver_connection.create_function("book", 0, lambda: driver_connection.execute(insert).rowcount)
    with shop.database.begin():
        for name in ("random", "book"):
            with shop.hf.lock(name):
                shop.database.execute(f"SELECT {name}()")
        assert (state(shop, "random"), state(shop, "book")) == ("released", "held")


def test_function_call_on_postgresql_keeps_the_key_only_if_it_has_written(postgres_url, locks):
    with open_shop(DjangoDatabase, postgres_url, locks.address) as shop:
        shop.database.execute(
            "CREATE FUNCTION book() RETURNS void LANGUAGE sql AS 'INSERT INTO orders VALUES (1)'"
        )
        with shop.database.begin():
            for name in ("random", "book"):
                with shop.hf.lock(name):
                    shop.database.execute(f"SELECT {name}()")
            assert (state(shop, "random"), state(shop, "book")) == ("released", "held")


def test_store_in_the_file_of_the_database_serves_a_lock_around_a_write(tmp_path, caplog):
    url = f"sqlite:///{tmp_path}/shop.db"
    with open_shop(DjangoDatabase, url, url) as shop:
        with shop.hf.lock("k"), shop.database.begin():
            shop.book("o")
        with shop.database.begin():
            write(shop)
        assert (state(shop), count_rows(shop), warnings_in(caplog)) == ("released", 2, [])


def test_statement_asks_only_a_few_of_many_locks_for_a_loss(shop, monkeypatch):
    asked = []
    with shop.database.begin():
        for number in range(5 * NEWEST_LOCKS_CHECKED):
            write(shop, f"rows/{number}")
        monkeypatch.setattr(_KeptLock, "find_loss_error", lambda self: asked.append(self))  # noqa: PLW0108 - only a function becomes a method
        count_rows(shop)
        assert len(asked) == NEWEST_LOCKS_CHECKED


FORKING_PROGRAM = """
import multiprocessing, holdfast
from django.conf import settings
from django.db import connection, transaction

def work():
    with transaction.atomic():
        connection.cursor().execute("CREATE TABLE orders (id text)")

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
with holdfast.connect_sync("memory://") as hf, hf.lock("k"):
    worker = multiprocessing.get_context("fork").Process(target=work)
    worker.start()
    worker.join()
print(worker.exitcode)
"""


@pytest.mark.slow
def test_worker_that_is_forked_under_a_lock_can_commit():
    command = [sys.executable, "-c", FORKING_PROGRAM]
    done = subprocess.run(command, capture_output=True, text=True, timeout=50, check=True)  # noqa: S603 - our own program
    assert done.stdout == "0\n", done.stderr


# -- autocommit off


def test_lock_is_refused_while_autocommit_is_off_unless_it_has_the_option(shop):
    transaction.set_autocommit(False, shop.database.alias)
    with pytest.raises(holdfast.Unsuitable, match=r"autocommit is off.*transaction=False"):
        write(shop)
    assert state(shop) == "unused"
    write(shop, transaction=False)
    assert state(shop) == "released"


def test_transaction_that_turns_autocommit_off_under_the_lock_keeps_it(shop):
    with shop.hf.lock("k"):
        transaction.set_autocommit(False, shop.database.alias)
        shop.book("o")
    assert state(shop) == "held"
    transaction.commit(shop.database.alias)
    transaction.set_autocommit(True, shop.database.alias)
    assert state(shop) == "released"


def test_write_is_refused_on_a_database_without_autocommit_that_connects_late(shop, other_database):
    connections.settings[other_database.alias]["AUTOCOMMIT"] = False
    with shop.hf.lock("k"):
        assert other_database.execute("SELECT * FROM orders") == []
        with pytest.raises(holdfast.Unsuitable, match=r"not sent.*transaction=False"):
            other_database.execute("INSERT INTO orders VALUES ('o')")


# -- losses


def lose(timed, **options):
    """Write under a lock, and let that lock run out after its block."""
    shop, cluster = timed
    grant = write(shop, max_hold=5, **options)
    cluster.advance_sync(6)
    assert grant.is_lost


@plain_and_named
def test_statement_after_a_loss_raises_and_rolls_back(timed, options):
    shop, _ = timed
    with pytest.raises(holdfast.LockLost) as raised, shop.database.begin():  # noqa: PT012 - the view
        lose(timed, **options)
        count_rows(shop)
    assert (raised.value.keys, raised.value.is_committed, count_rows(shop)) == (("k",), False, 0)
    assert list_wrappers(connection_of(shop)) == LASTING_WRAPPERS


@pytest.mark.parametrize("way", ["bare", "atomic", "savepoint"])
def test_transaction_rolls_back_although_the_application_catches_the_loss(timed, way):
    shop, _ = timed
    alias = shop.database.alias
    with shop.database.begin():
        transaction.on_commit(fail, alias)
        lose(timed)
        savepoint = connection_of(shop).savepoint()
        block = shop.database.savepoint() if way == "atomic" else nullcontext()
        with pytest.raises(holdfast.LockLost), block:
            count_rows(shop)
        if way == "savepoint":
            transaction.savepoint_rollback(savepoint, alias)
    assert count_rows(shop) == 0


def test_first_write_of_a_block_that_has_lost_its_lock_is_refused(timed):
    shop, cluster = timed
    with pytest.raises(holdfast.LockLost) as raised, shop.hf.lock("k", max_hold=5):  # noqa: PT012 - the view
        cluster.advance_sync(6)
        with shop.database.begin():
            shop.book("o")
    assert (raised.value.is_committed, count_rows(shop)) == (False, 0)


def test_loss_of_the_oldest_of_many_locks_stops_the_next_statement(timed):
    shop, cluster = timed
    lost = []
    with shop.database.begin():
        write(shop, max_hold=5, on_lost=lost.append)
        for number in range(2 * NEWEST_LOCKS_CHECKED):
            write(shop, f"rows/{number}")
        cluster.advance_sync(6)
        block_until(lambda: lost)
        with pytest.raises(holdfast.LockLost, match="'k'"):
            count_rows(shop)
    assert (count_rows(shop), state(shop, "rows/0")) == (0, "failed")


def test_loss_of_a_lock_under_which_nothing_was_written_stops_nothing(timed):
    shop, cluster = timed
    with shop.database.begin():
        shop.book("o")
        with pytest.raises(holdfast.LockLost), shop.hf.lock("k", max_hold=5):  # noqa: PT012 - the block
            cluster.advance_sync(6)
            count_rows(shop)
        shop.book("p")
    assert count_rows(shop) == 2


@plain_and_named
@pytest.mark.parametrize("has_savepoint", [False, True])
def test_commit_after_a_loss_raises_after_all_callbacks(timed, options, has_savepoint):
    shop, _ = timed
    alias, seen = shop.database.alias, []
    with pytest.raises(holdfast.LockLost, match="rows were stored") as raised:  # noqa: PT012, SIM117 - the view
        with shop.database.begin():
            transaction.on_commit(lambda: seen.append(state(shop, "j")), alias)
            write(shop, "j")
            lose(timed, **options)
            if has_savepoint:
                transaction.savepoint_rollback(connection_of(shop).savepoint(), alias)
            transaction.on_commit(lambda: seen.append(count_rows(shop)), alias)
    assert seen == ["released", 2]
    assert pickle.loads(pickle.dumps(raised.value)).is_committed  # noqa: S301 - our own bytes
    with shop.database.begin():
        write(shop, "next")
    assert (count_rows(shop), state(shop, "next")) == (3, "released")


def test_commit_after_a_loss_is_logged_if_a_callback_raises_first(timed, caplog):
    shop, _ = timed
    with pytest.raises(ViewFailed), shop.database.begin():  # noqa: PT012 - the view
        lose(timed)
        transaction.on_commit(fail, shop.database.alias)
    assert "rows were stored" in caplog.text


@plain_and_named
@pytest.mark.parametrize("caught", [(), (holdfast.LockLost,)])
def test_exit_of_the_block_does_not_hide_that_the_rows_were_stored(timed, options, caught):
    shop, cluster = timed
    with pytest.raises(holdfast.LockLost, match="rows were stored") as raised:  # noqa: PT012, SIM117 - the view
        with shop.hf.lock("k", max_hold=5, **options), suppress(*caught), shop.database.begin():
            shop.book("o")
            cluster.advance_sync(6)
    assert (raised.value.is_committed, count_rows(shop)) == (True, 1)


# -- commands and tasks


def build_command(handle, **attributes):
    members = {"requires_system_checks": [], "lock": "k", "handle": lambda *_, **__: handle()}
    return type("Command", (LockedCommand,), members | attributes)()


@pytest.mark.parametrize(("option", "expected"), [(None, "held"), (False, "released")])
def test_command_leaves_its_key_to_the_callers_transaction(shop, locks, caplog, option, expected):
    command = build_command(lambda: shop.book("o") and None, lock_transaction=option)
    with django_test.override_settings(HOLDFAST_ADDRESS=locks.address), closing(get_client()):
        with shop.database.begin():
            call_command(command)
            call_command(command)
            assert (state(shop), command.grant.is_lost) == (expected, False)
        assert (state(shop), warnings_in(caplog)) == ("released", [])


def test_command_that_has_committed_after_a_loss_does_not_ask_for_a_retry(locks):
    def handle():
        raise holdfast.LockLost("stored", token=command.grant.token, is_committed=True)

    command = build_command(handle)
    with (
        django_test.override_settings(HOLDFAST_ADDRESS=locks.address),
        pytest.raises(CommandError, match="stored") as raised,
    ):
        call_command(command)
    assert raised.value.returncode == exit_codes.CONFLICT


@pytest.mark.parametrize(("option", "expected"), [(None, "held"), (False, "released")])
def test_task_leaves_its_key_to_the_open_transaction(payments, option, expected):
    with closing(DjangoDatabase("sqlite:///:memory:")) as database:
        shop = Shop(client_of(payments.app), database)
        payments.body.side_effect = lambda _task: shop.book("o")
        payments.define(LockedTask, lock_transaction=option)
        with database.begin():
            assert payments.deliver() == payments.deliver() == {"paid": "o"}
            assert state(shop, KEY) == expected
        assert state(shop, KEY) == "released"


@pytest.mark.parametrize(("is_committed", "outcome"), [(False, Retry), (True, holdfast.LockLost)])
def test_task_is_not_retried_after_a_commit_without_its_lock(payments, is_committed, outcome):
    payments.body.side_effect = holdfast.LockLost("lost", is_committed=is_committed)
    payments.define(LockedTask, autoretry_for=(holdfast.HoldfastError,))
    assert payments.deliver() is outcome


@plain_and_named
def test_measured_hold_lasts_until_the_commit(shop, durations, options):
    with transaction.atomic(using=shop.database.alias):
        write(shop, **options)
        durations.elapse(4)
    block_until(lambda: durations.read("hold"))
    assert durations.read("hold") == {("(none)", "released"): (1, 4)}
