"""Tests of the guard that keeps the tests of a Django project from changing the records of its real store."""

from __future__ import annotations

import asyncio
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from celery import Celery
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import connection
from django.test import override_settings
from django.test.utils import setup_test_environment, teardown_test_environment
from sqlalchemy import create_engine, inspect, make_url

from holdfast.api.blocking.cluster_calls import BlockingClusterCalls
from holdfast.contrib._django_address import build_address
from holdfast.contrib.celery import LockedTask, OnceTask, client_of
from holdfast.contrib.django import LockedCommand, get_client
from holdfast.table.portable import MoveState
from holdfast.testing import check_handler
from kit.django_projects import append_to_files, build_database_settings, run_python
from kit.mysql import to_sqlalchemy_url
from kit.payments import PAID, Shop

REFUSAL = r"this is a test run.*Nothing was stored.*HOLDFAST_ADDRESS"
WARNING = "takes its locks in the application's real store"
BY = {"reason": "a test", "operator": "ann"}


@pytest.fixture
def hf(tmp_path, monkeypatch):
    """The client of a project whose real database is a SQLite file in `tmp_path`."""
    monkeypatch.setitem(connection.settings_dict, "NAME", tmp_path / "shop.db")
    yield get_client()
    get_client().close()


@pytest.fixture
def real_address(tmp_path, monkeypatch):
    """The address of a SQLite file in `tmp_path`, which the project's own settings name as its store."""
    address = f"sqlite:///{tmp_path}/locks.db"
    monkeypatch.setattr(settings, "HOLDFAST_ADDRESS", address, raising=False)
    return address


@contextmanager
def run_as_test():
    """Run the block in the environment that both runners set up for a project's tests."""
    setup_test_environment()
    try:
        yield
    finally:
        teardown_test_environment()


def send_receipt(hf):
    return hf.once("orders/1/receipt")(lambda: "sent")()


def declare_payment(hf):
    shop = Shop()
    return hf.payment("payments/{payment}", **shop.options)(shop.send)


WRITES = {
    "once": send_receipt,
    "once with a lock": lambda hf: hf.once("a", lock="b")(lambda: 1)(),
    "payment": lambda hf: declare_payment(hf)("p", 5),
    "settle": lambda hf: hf.settle(declare_payment(hf), "p", 5),
    "reconcile": lambda hf: hf.reconcile(declare_payment(hf)),
    "refuse": lambda hf: hf.lock("a", on_unclean="refuse").acquire(),
    "delay": lambda hf: hf.locked("a", on_unclean="delay", delay=5, on_held="skip")(lambda: 1)(),
    "unclean_on_error": lambda hf: hf.lock("a", unclean_on_error=True).acquire(),
    "campaign": lambda hf: hf.election("a").campaign(on_unclean="refuse").__enter__(),
    "resolve": lambda hf: hf.resolve("a", token=1, result="x", retain=60, **BY),
    "force_release": lambda hf: hf.force_release("a", **BY),
    "start_verification": lambda hf: hf.start_verification(**BY),
    "end_verification": lambda hf: hf.end_verification(**BY),
    "import_records": lambda hf: hf.import_records([], floor=1, operator="ann"),
    "change_move": lambda hf: hf.change_move(None, MoveState("a", "left", "b", "ann")),
}
READS = {
    "status", "statuses", "reports", "read_lock", "is_locked", "list_locks", "watch", "history", "history_page", "export_history",
    "explain", "closures", "all_closures", "verification_periods", "read_records", "read_move",
}  # fmt: skip


@pytest.mark.parametrize("call", WRITES)
def test_call_that_stores_records_is_refused_before_it_connects(hf, tmp_path, call):
    with run_as_test(), pytest.raises(ImproperlyConfigured, match=REFUSAL):
        WRITES[call](hf)
    hf.close()
    assert list(tmp_path.iterdir()) == []


def test_every_cluster_call_is_known_to_read_or_to_be_refused():
    calls = {name for name in vars(BlockingClusterCalls) if not name.startswith("_")}
    assert calls - READS - set(WRITES) == set()


def test_plain_locks_work_with_one_warning(hf, caplog):
    with run_as_test():
        for _ in range(2):
            with hf.lock("a"):
                assert hf.is_locked("a")
    assert caplog.text.count(WARNING) == 1


def test_client_lock_and_grant_from_before_the_test_store_nothing(hf):
    lock = hf.lock("b", on_unclean="refuse")
    with hf.lock("a") as grant, run_as_test():
        with pytest.raises(ImproperlyConfigured, match=REFUSAL):
            grant.complete("done", retain=60)
        with pytest.raises(ImproperlyConfigured, match=REFUSAL):
            lock.acquire()
        with pytest.raises(ImproperlyConfigured, match=REFUSAL):
            grant.checkpoint("half")
    assert (list(hf.all_closures()), hf.is_locked("a")) == ([], False)


def test_attempt_that_began_before_the_test_stores_its_result(hf):
    case = run_as_test()
    try:
        hf.once("begun")(lambda: case.__enter__())()  # noqa: PLW0108 - a handler needs a signature
    finally:
        case.__exit__(None, None, None)
    assert [each.key for each in hf.all_closures(by="done")] == ["begun"]


def test_command_runs_but_cannot_complete_its_grant(hf):
    class Report(LockedCommand):
        lock = "report"
        requires_system_checks = ()

        def handle(self, *args, **options):
            self.grant.complete("done", retain=60)

    with run_as_test(), pytest.raises(ImproperlyConfigured, match=REFUSAL):
        call_command(Report())
    assert list(hf.all_closures()) == []


def call_in_thread(hf):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(send_receipt, hf).result()


def call_in_event_loop(hf):
    async def call():
        return send_receipt(hf)

    return asyncio.run(call())


@pytest.mark.parametrize("call", [send_receipt, call_in_thread, call_in_event_loop])
def test_any_caller_is_refused_only_during_the_test_run(hf, tmp_path, call):
    with run_as_test(), pytest.raises(ImproperlyConfigured, match=REFUSAL):
        call(hf)
    assert call(hf) == "sent"
    assert not (tmp_path / "shop.db").exists()  # Django has never connected


def test_call_is_refused_while_a_test_overrides_the_allowed_hosts(hf):
    with (
        run_as_test(),
        override_settings(ALLOWED_HOSTS=["shop.example"]),
        pytest.raises(ImproperlyConfigured, match=REFUSAL),
    ):
        send_receipt(hf)


def test_real_store_is_guarded_again_after_a_test_has_used_its_own(hf, tmp_path, real_address):
    with run_as_test():
        with override_settings(HOLDFAST_ADDRESS=f"sqlite:///{tmp_path}/own.db"):
            assert send_receipt(hf) == "sent"
        with pytest.raises(ImproperlyConfigured, match=re.escape(real_address)):
            send_receipt(hf)


def test_store_in_memory_is_guarded_only_if_it_has_a_file(hf, tmp_path, monkeypatch, locks):
    with run_as_test():
        monkeypatch.setattr(settings, "HOLDFAST_ADDRESS", locks.address, raising=False)
        assert send_receipt(hf) == "sent"
        monkeypatch.setattr(settings, "HOLDFAST_ADDRESS", f"memory://{tmp_path}/locks")
        with pytest.raises(ImproperlyConfigured, match=REFUSAL):
            send_receipt(hf)


def test_refusal_does_not_show_the_password_of_the_store(hf, monkeypatch, unreachable):
    address = unreachable.replace("http://", "postgresql://shop:secret@") + "/shop"
    monkeypatch.setattr(settings, "HOLDFAST_ADDRESS", address, raising=False)
    with run_as_test(), pytest.raises(ImproperlyConfigured, match=r"shop:\*\*\*@"):
        send_receipt(hf)


def test_address_that_a_test_sets_is_not_guarded_even_if_it_is_the_real_store(hf, caplog):
    with run_as_test(), override_settings(HOLDFAST_ADDRESS=build_address(connection)):
        assert send_receipt(hf) == "sent"
        assert hf.acquire_lock("a")
    assert WARNING not in caplog.text


def test_grant_of_a_tests_store_completes_after_the_setting_has_ended(hf, tmp_path):
    own_store = override_settings(HOLDFAST_ADDRESS=f"sqlite:///{tmp_path}/own.db")
    with run_as_test():
        with own_store:
            grant = hf.lock("a").acquire()
        grant.complete("done", retain=60)
    with own_store:
        assert [each.key for each in hf.all_closures(by="done")] == ["a"]


@pytest.mark.parametrize(
    ("name", "test_name", "is_refused"),
    [
        ("ci.db", "ci.db", False),
        ("ci_2.db", "ci.db", False),
        ("ci_old.db", "ci.db", True),
        ("test_shop.db", None, True),
    ],
)
def test_sqlite_file_is_a_test_database_only_by_its_setting(
    hf, tmp_path, monkeypatch, name, test_name, is_refused
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(connection.settings_dict, "NAME", name)
    monkeypatch.setitem(connection.settings_dict, "TEST", {"NAME": test_name})
    with run_as_test():
        if is_refused:
            with pytest.raises(ImproperlyConfigured, match=REFUSAL):
                send_receipt(hf)
        else:
            assert send_receipt(hf) == "sent"


def test_mirror_of_an_alias_that_this_deployment_lacks_stops_no_call(hf, monkeypatch):
    monkeypatch.setitem(connection.settings_dict, "TEST", {"MIRROR": "primary"})
    assert send_receipt(hf) == "sent"


@pytest.fixture
def app(real_address):
    """A Celery app with eager tasks on the real store, whose client exists before any test runs."""
    app = Celery(set_as_current=False, fixups=[], broker="memory://")
    app.conf.update(holdfast_address=real_address, task_always_eager=True)
    with client_of(app):
        yield app


def declare_task(app):
    @app.task(base=OnceTask, once="orders/{order}/label", shared=False)
    def create_label(order: int) -> str:
        return "created"

    return create_label


def test_eager_task_is_refused_only_during_the_test_run(app, tmp_path):
    task = declare_task(app)
    with run_as_test(), pytest.raises(ImproperlyConfigured, match=REFUSAL):
        task.delay(1).get()
    assert list(tmp_path.iterdir()) == []
    assert task.delay(1).get() == "created"


def test_eager_tasks_use_the_store_that_a_test_sets(hf, app, tmp_path, locks):
    @app.task(base=LockedTask, lock="report", shared=False)
    def report() -> bool:
        return hf.is_locked("report")

    with run_as_test(), override_settings(HOLDFAST_ADDRESS=locks.address):
        assert (declare_task(app).delay(1).get(), report.delay().get()) == ("created", True)
        assert [each.key for each in hf.all_closures(by="done")] == ["orders/1/label"]
    assert list(tmp_path.iterdir()) == []


def test_app_keeps_its_client_if_its_store_is_in_memory_or_no_test_runs(app, locks):
    in_memory = Celery(set_as_current=False, fixups=[])
    in_memory.conf.holdfast_address = locks.address
    elsewhere = override_settings(HOLDFAST_ADDRESS="memory://elsewhere")
    with client_of(in_memory) as client, run_as_test(), elsewhere:
        assert client_of(in_memory) is client
        assert send_receipt(client) == "sent"
    with elsewhere:
        assert client_of(app) is not get_client()


def test_app_may_use_the_store_that_a_test_sets_in_celerys_namespace(tmp_path):
    app = Celery(set_as_current=False, fixups=[])
    app.config_from_object("django.conf:settings", namespace="CELERY")
    own_store = override_settings(CELERY_HOLDFAST_ADDRESS=f"sqlite:///{tmp_path}/own.db")
    with run_as_test(), own_store, client_of(app) as client:
        assert send_receipt(client) == "sent"


@pytest.mark.slow
def test_checker_needs_no_database(hf, tmp_path):
    charges, bookings = {}, {}

    class Provider:
        def find(self, order):
            return charges.get(order) and PAID

        def charge(self, order):
            charges[order] = 5
            return PAID

    def book(order, outcome):
        with hf.lock("account", on_unclean="delay", delay=1):
            bookings.update({order: 5} if outcome == PAID else {})

    def find(order):
        return provider.find(order)

    provider = Provider()
    with run_as_test():

        @hf.payment("checked/{order}", find=find, book=book, resend_for=3600)
        def collect(order: str):
            return provider.charge(order)

        check_handler(
            collect,
            lambda handler: handler("o"),
            provider=provider,
            reset=lambda: (charges.clear(), bookings.clear()),
            charges=lambda: list(charges.values()),
            bookings=lambda: list(bookings.values()),
        )
    assert list(tmp_path.iterdir()) == []


PROJECT = {
    "manage.py": """
import multiprocessing, sys
from django.core.management import execute_from_command_line

if __name__ == "__main__":
    multiprocessing.set_start_method(sys.argv.pop(1))
    execute_from_command_line()
""",
    "receipts.py": """
from django.core.exceptions import ImproperlyConfigured
from holdfast.contrib.django import get_client

@get_client().once("orders/{order}/receipt")
def send_receipt(order: str) -> None:
    pass

def report(caller):
    try:
        send_receipt(caller)
        outcome = "stored"
    except ImproperlyConfigured as error:
        outcome = "refused" if "this is a test run" in str(error) else "storeless"
    with open("outcomes", "a") as file:
        file.write(f"{caller} {outcome}\\n")
""",
    "test_simple.py": """
import asyncio
from django.test import SimpleTestCase
from receipts import report

class Simple(SimpleTestCase):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        report("class")

    def test_plain(self):
        report("simple")

class Async(SimpleTestCase):
    async def test_async(self):
        report("async")
        await asyncio.to_thread(report, "thread")
""",
    "test_other.py": """
from django.test import TestCase
from receipts import report

class Other(TestCase):
    databases = {"other"}

    def test_other(self):
        report("other")
""",
    "test_whole.py": """
from django.test import TestCase
from receipts import report

class Whole(TestCase):
    databases = "__all__"

    def test_all(self):
        report("all")
""",
    "plain.py": """
import unittest
from receipts import report

def setUpModule():
    report("module")

class Plain(unittest.TestCase):
    def test_plain(self):
        report("plain")
""",
    "late_hosts.py": """
from django.test import SimpleTestCase, override_settings

class Late(SimpleTestCase):
    @override_settings(ALLOWED_HOSTS=["shop.example"])
    def test_late(self):
        from receipts import report
        report("hosts")
""",
    "late_store.py": """
import os
from django.test import SimpleTestCase, override_settings

class Late(SimpleTestCase):
    def test_late(self):
        with override_settings(HOLDFAST_ADDRESS=f"sqlite:///{os.getcwd()}/own.db"):
            from receipts import report
            report("own")
        report("after")
""",
    "functions.py": """
from receipts import report

def test_before():
    report("before")

def test_with(db):
    report("db")

def test_after():
    report("after")
""",
}
SIMPLE = ("class", "simple", "async", "thread")
PYTEST = ("-m", "pytest", "--disable-plugin-autoload", "-p", "pytest_django.plugin")
IN_FILE_ORDER = """
import pytest

@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items):
    items.sort(key=lambda item: item.location[:2])
"""


def create_project(folder, address, **changes):
    """Create a project whose default database is at `address`, or else in a file. Its alias `other` is on SQLite."""
    on_sqlite = {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}
    default = f"DATABASES = {{'default': {on_sqlite | changes}}}"
    if address is not None:
        default = build_database_settings(address, **changes)
    other = on_sqlite | {"NAME": "other.db", "TEST": {"DEPENDENCIES": []}}
    append_to_files(folder, PROJECT | {"settings.py": f"{default}\nDATABASES['other'] = {other}"})


def run_tests(project, *arguments):
    """Run Python, and return what became of each caller's call."""
    run_python(project, *arguments)
    outcomes = dict(re.findall(r"(\w+) (\w+)", (project / "outcomes").read_text()))
    (project / "outcomes").unlink()
    return outcomes


def create_real_database(address):
    """Return the address of a new database beside that of a fixture, whose own name is that of a test database."""
    url = make_url(address)
    name = url.database.replace("test", "shop")
    engine = create_engine(to_sqlalchemy_url(address), isolation_level="AUTOCOMMIT")
    with engine.connect() as admin:
        admin.exec_driver_sql(f"CREATE DATABASE {name}")
    engine.dispose()
    return url.set(database=name).render_as_string(hide_password=False)


def list_real_tables(project, address):
    if address is None:
        return list(project.glob("shop.db.holdfast*"))
    engine = create_engine(to_sqlalchemy_url(address))
    tables = inspect(engine).get_table_names()
    engine.dispose()
    return tables


@pytest.fixture(
    params=[
        pytest.param(None, id="sqlite", marks=pytest.mark.slow),
        pytest.param("postgres_url", marks=pytest.mark.needs("postgres_server")),
        pytest.param("mariadb_url", marks=pytest.mark.needs("mariadb_server")),
    ]
)
def address(request):
    return request.param and create_real_database(request.getfixturevalue(request.param))


def test_djangos_runner_leaves_the_real_database_alone(tmp_path, address):
    create_project(tmp_path, address)
    alone = run_tests(tmp_path, "manage.py", "fork", "test", "test_simple", "test_other")
    assert alone == dict.fromkeys((*SIMPLE, "other"), "refused")
    whole = run_tests(tmp_path, "manage.py", "fork", "test")
    assert whole == dict.fromkeys((*SIMPLE, "other", "all"), "stored" if address else "storeless")
    assert list_real_tables(tmp_path, address) == []


@pytest.mark.release
@pytest.mark.parametrize("start_method", ["fork", "spawn"])
@pytest.mark.parametrize("on_server", [True, False], ids=["postgresql", "sqlite"])
def test_parallel_run_with_a_kept_database_of_a_chosen_name_leaves_the_real_one_alone(
    tmp_path, postgres_url, start_method, on_server
):
    address = postgres_url if on_server else None
    test_name = f"ci_{make_url(postgres_url).database}" if on_server else "ci.db"
    create_project(tmp_path, address, TEST={"NAME": test_name})
    command = ("manage.py", start_method, "test", "--parallel=2", "--keepdb")
    if on_server or start_method == "fork":  # Django cannot spawn workers for a SQLite file
        assert set(run_tests(tmp_path, *command).values()) == {"stored"}
    assert run_tests(tmp_path, *command, "test_simple") == dict.fromkeys(SIMPLE, "refused")
    assert list_real_tables(tmp_path, address) == []


@pytest.mark.release
def test_mirror_of_a_test_database_is_a_test_database(tmp_path, postgres_url):
    create_project(tmp_path, postgres_url, TEST={"MIRROR": "other"})
    test = {"NAME": f"ci_{make_url(postgres_url).database}", "DEPENDENCIES": []}
    other = f"DATABASES['other'] = DATABASES['default'] | {{'TEST': {test}}}"
    append_to_files(tmp_path, {"settings.py": other})
    command = ("manage.py", "fork", "test")
    assert set(run_tests(tmp_path, *command).values()) == {"stored"}
    assert set(run_tests(tmp_path, *command, "test_simple").values()) == {"refused"}
    assert list_real_tables(tmp_path, postgres_url) == []


@pytest.mark.parametrize(
    "xdist",
    [(), pytest.param(("-p", "xdist.plugin", "-n1"), marks=pytest.mark.release)],
    ids=["plain", "xdist"],
)
def test_pytest_django_refuses_records_until_the_test_database_exists(
    tmp_path, postgres_url, xdist
):
    address = create_real_database(postgres_url)
    create_project(tmp_path, address)
    append_to_files(tmp_path, {"conftest.py": IN_FILE_ORDER})
    outcomes = run_tests(tmp_path, *PYTEST, *xdist, "functions.py")
    assert outcomes == {"before": "refused", "db": "stored", "after": "stored"}
    outcomes = run_tests(tmp_path, *PYTEST, *xdist, "test_simple.py", "test_other.py")
    assert outcomes == dict.fromkeys((*SIMPLE, "other"), "refused")
    assert list_real_tables(tmp_path, address) == []


def create_project_with_address(folder):
    """Create a project whose settings name its store."""
    create_project(folder, None)
    append_to_files(folder, {"settings.py": f"HOLDFAST_ADDRESS = 'sqlite:///{folder}/locks.db'"})


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        ("manage.py", "fork", "test", "--parallel=2", "test_whole", "plain"),
        pytest.param(
            ("manage.py", "spawn", "test", "--parallel=2", "test_whole", "plain"),
            marks=pytest.mark.release,
        ),
        (*PYTEST, "test_whole.py", "plain.py"),
    ],
    ids=["fork", "spawn", "pytest"],
)
def test_every_kind_of_test_leaves_the_store_of_the_settings_alone(tmp_path, command):
    create_project_with_address(tmp_path)
    assert run_tests(tmp_path, *command) == dict.fromkeys(("all", "module", "plain"), "refused")
    assert list(tmp_path.glob("locks.db*")) == []


@pytest.mark.slow
def test_call_during_the_collection_of_pytest_is_refused(tmp_path):
    create_project_with_address(tmp_path)
    append_to_files(tmp_path, {"functions.py": "report('collection')"})
    assert run_tests(tmp_path, *PYTEST, "--collect-only", "functions.py") == {
        "collection": "refused"
    }
    assert list(tmp_path.glob("locks.db*")) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "expected"),
    [("late_hosts", {"hosts": "refused"}), ("late_store", {"own": "stored", "after": "refused"})],
)
def test_override_counts_although_it_began_before_holdfast_was_imported(tmp_path, module, expected):
    create_project_with_address(tmp_path)
    assert run_tests(tmp_path, "manage.py", "fork", "test", module) == expected


PRODUCTION = """
import django.test.runner, pytest_django.plugin, receipts
from django.core.mail.backends.locmem import EmailBackend

django.setup()
receipts.report("imported")
EmailBackend()  # creates the outbox
receipts.report("locmem")
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "hosts", ["", "ALLOWED_HOSTS = ['testserver']"], ids=["none", "testserver"]
)
def test_production_that_only_resembles_a_test_run_stores_its_records(tmp_path, hosts):
    create_project_with_address(tmp_path)
    append_to_files(tmp_path, {"settings.py": hosts})
    assert run_tests(tmp_path, "-c", PRODUCTION) == {"imported": "stored", "locmem": "stored"}
