"""Tests of when Holdfast installs hooks in SQLAlchemy and Django. Hooks outlive a client, so each program has its own process."""

from __future__ import annotations

import pickle
import subprocess
import sys
from pathlib import Path

import pytest

from holdfast.locks.transactions.frameworks import TransactionOption

pytestmark = pytest.mark.slow

CLIENT = """
import holdfast
hf, PAID = holdfast.connect_sync("memory://"), holdfast.Paid("ch_1")
def define_payment(book=bool, **options):
    return hf.payment("p", find=None, book=lambda outcome: book(), resend_for=0, **options)(lambda: PAID)
"""
FRAMEWORKS = """
import django, sqlalchemy
from django.conf import settings
from django.db import connection
from django.db.backends.signals import connection_created
from sqlalchemy import orm
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql"}}, HOLDFAST_ADDRESS="memory://")
django.setup()
wrappers = connection.execute_wrappers
engine = sqlalchemy.create_engine("sqlite://")
session = orm.Session(engine)
def list_hooks():
    found = {"signal": connection_created.receivers, "wrapper": wrappers}
    for name, it in {"engine": engine, "pool": sqlalchemy.Pool(None), "dialect": engine.dialect, "session": orm.Session()}.items():
        found[name] = any(getattr(it.dispatch, each) for each in it.dispatch._event_names)
    return [name for name, each in found.items() if each]
"""
CELERY = """
import celery
from holdfast.contrib.celery import LockedTask, OnceTask
app = celery.Celery(broker="memory://")
app.conf.holdfast_address = "memory://"
def work(): pass
"""
WITHOUT_TRANSACTIONS = """
import asyncio, os, pickle
from django.core.management import call_command
from holdfast.contrib.django import LockedCommand
from holdfast.fencing.sql import SqlGuard, fences_table

table = fences_table(sqlalchemy.MetaData())
table.create(engine)
with holdfast.connect_sync(f"sqlite:///{os.getcwd()}/locks.db") as other, other.lock("k") as grant, session.begin():
    SqlGuard(table).raise_floor(session, "k", grant.fence)
    pickle.loads(pickle.dumps(other)).close()

async def main():
    async with holdfast.connect("memory://") as client, client.lock("k"):
        pass
asyncio.run(main())

class Command(LockedCommand):
    lock = "k"
    def handle(self, **options): pass
call_command(Command())

app.task(name="a", base=LockedTask, lock="k")(work)()
app.task(name="b", base=OnceTask, once="task", once_transaction=False)(work)()
hf.once("o", transaction=False)(work)()
collect = define_payment(transaction=False)
collect()
hf.reconcile(collect)
"""
ALCHEMY_HOOKS = ["dialect", "session"]
ALL_HOOKS = ["signal", "wrapper", *ALCHEMY_HOOKS]
"""The hooks of SQLAlchemy, the receiver of Django's new connections, and their execute wrapper."""


@pytest.fixture
def list_hooks_after(tmp_path):
    def run(*parts):
        command = [sys.executable, "-c", "\n".join((*parts, "print(*list_hooks())"))]
        return subprocess.check_output(command, text=True, cwd=tmp_path).split()  # noqa: S603 - this Python

    return run


def test_client_starts_the_watching_and_its_locks_add_no_hook(list_hooks_after):
    first = f"assert list_hooks() == {ALL_HOOKS}"
    hooks = list_hooks_after(FRAMEWORKS, CLIENT, first, CELERY, WITHOUT_TRANSACTIONS)
    assert hooks == ALL_HOOKS


def test_program_with_only_core_keeps_its_lock_without_loading_the_orm(list_hooks_after):
    program = """
import os, sys, holdfast
with holdfast.connect_sync(f"sqlite:///{os.getcwd()}/locks.db") as hf:
    with hf.lock("k"):
        pass
    import sqlalchemy
    with sqlalchemy.create_engine("sqlite://").begin() as connection:
        with hf.lock("k"):
            connection.exec_driver_sql("CREATE TABLE orders (id text)")
        assert hf.is_locked("k")
    assert not hf.is_locked("k")
def list_hooks(): return [each for each in sys.modules if each == "sqlalchemy.orm"]
"""
    assert list_hooks_after(program) == []


def test_transactions_older_than_the_listeners_keep_their_locks(list_hooks_after):
    program = """
from concurrent.futures import ThreadPoolExecutor
class Order(orm.declarative_base()):
    __tablename__ = "orders"
    id = sqlalchemy.Column(sqlalchemy.Integer, primary_key=True)
def open_session():
    engine = sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.StaticPool, connect_args={"check_same_thread": False})
    session = orm.Session(engine)
    Order.metadata.create_all(session.connection())
    session.add(order := Order(id=1))
    session.flush()
    return session, order
(own, order), (other, _), (idle, _) = open_session(), open_session(), open_session()
def change_other():
    with hf.lock("other"):
        other.scalars(sqlalchemy.select(Order)).one().id = 2
with hf.lock("own"):
    order.id = 2
ThreadPoolExecutor(1).submit(change_other).result()
for key, each in {"own": own, "other": other}.items():
    assert hf.is_locked(key)
    each.commit()
    assert not hf.is_locked(key)
"""
    assert list_hooks_after(CLIENT, FRAMEWORKS, program) == ALL_HOOKS


@pytest.mark.parametrize(
    "declaration",
    [
        "hf.once('o')(work)",
        "define_payment()",
        "app.task(base=OnceTask, once='o')(work); app.finalize()",
    ],
)
def test_declaration_starts_the_watching_before_any_call(list_hooks_after, declaration):
    assert list_hooks_after(CLIENT, FRAMEWORKS, CELERY, declaration) == ALCHEMY_HOOKS


@pytest.mark.parametrize(("given", "hooks"), [(True, ALCHEMY_HOOKS), (False, [])])
def test_unpickled_option_watches_like_a_declared_one(list_hooks_after, given, hooks):
    data = pickle.dumps(TransactionOption(print, given))
    assert list_hooks_after(FRAMEWORKS, f"import pickle; pickle.loads({data!r})") == hooks


def test_framework_imported_after_the_declaration_is_watched_from_the_first_call(list_hooks_after):
    assert list_hooks_after(CLIENT, "f = hf.once('o')(lambda: 1)", FRAMEWORKS, "f()") == ALL_HOOKS


def test_result_waits_for_a_transaction_older_than_the_declaration(list_hooks_after):
    program = """
session.execute(sqlalchemy.text("CREATE TABLE orders (id text)"))
define_payment(transaction=session)()
assert hf.read_lock("p").holders
session.commit()
assert hf.read_lock("p").closed.by == "done"
"""
    assert list_hooks_after(FRAMEWORKS, CLIENT, program) == ALL_HOOKS


def test_unsupported_sqlalchemy_is_not_watched_and_only_a_named_session_raises(list_hooks_after):
    old = "sqlalchemy.__version__ = '1.4.54'; del sqlalchemy.Engine, sqlalchemy.Connection"
    program = """
import pytest
assert (hf.once("o")(lambda: 1)(), define_payment()()) == (1, PAID)
for given in (session, orm.scoped_session(orm.sessionmaker()), lambda: session, "db"):
    with pytest.raises(TypeError, match="needs SQLAlchemy 2, not 1.4.54"):
        hf.once("o", transaction=given)(lambda db: 1)
"""
    assert list_hooks_after(FRAMEWORKS, old, CLIENT, program) == ["signal", "wrapper"]


def check_late_declarations(kind):
    command = [sys.executable, Path(__file__).with_name("late_declarations.py"), kind]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)  # noqa: S603 - this Python
    assert (ended.returncode, ended.stdout) == (0, ""), ended.stderr


@pytest.mark.parametrize(
    "place", [pytest.param("another thread", marks=pytest.mark.release), "the listener"]
)
def test_first_declaration_and_call_disturb_no_running_listener_of_sqlalchemy(place):
    check_late_declarations(place)


def test_sessions_from_before_the_first_declaration_are_watched_beside_class_listeners():
    check_late_declarations("older sessions")


def test_declaration_inside_djangos_hooks_runs_each_hook_once_and_spares_it(list_hooks_after):
    program = """
from django.db import connections
from django.db.utils import ConnectionHandler
connections["default"] = ConnectionHandler({"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})["default"]
connection.vendor, wrappers, seen = "postgresql", connection.execute_wrappers, []
def on_connection(**_):
    seen.append("receiver")
    define_payment()
def wrapper(execute, *arguments):
    seen.append("wrapper")
    define_payment()()
    return execute(*arguments)
connection_created.connect(on_connection)
with connection.execute_wrapper(wrapper), connection.cursor() as cursor:
    assert cursor.execute("SELECT 1").fetchall() == [(1,)]
connection_created.disconnect(on_connection)
assert seen == ["receiver", "wrapper"] and wrapper not in wrappers and len(wrappers) == 1
"""
    assert list_hooks_after(FRAMEWORKS, CLIENT, program) == ALL_HOOKS
