"""Tests that run the code of docs/guide/django.md in a project made by `startproject`. `django_requests.py` sends the requests."""

from __future__ import annotations

import io
import json
import re
from pathlib import Path

import pytest
from django.core.management import call_command
from django.test import override_settings

from kit.django_projects import append_to_files, build_database_settings, run_python

from .error_answers import ANSWERS

PAGE = Path(__file__).parents[3] / "docs" / "guide" / "django.md"
REQUESTS = Path(__file__).with_name("django_requests.py")
SETTINGS = "mysite.settings"
PROJECT = {
    "bank/__init__.py": "",
    "mysite/settings.py": """
INSTALLED_APPS += ["bank"]
ALLOWED_HOSTS = ["testserver"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
MIGRATION_MODULES = dict.fromkeys(["admin", "auth", "contenttypes", "sessions"])  # this is faster
""",
    "mysite/urls.py": """
from django.urls import include
from bank import api, views
urlpatterns += [
    path("", include("bank.urls")),
    path("rename/<pk>/", views.RenameAccount.as_view()),
    path("api/<pk>/", api.AccountDetail.as_view()),
]
""",
}
"""What the page leaves to the reader."""
DESCRIBED = """
```python
# bank/test_deposits.py
from .models import Account

def test_deposit_raises_the_balance(db, client, django_user_model):
    user = django_user_model.objects.create_user("ann")
    Account.objects.create(owner=user)
    client.force_login(user)
    assert client.post("/deposit/", {"amount": 5}).json() == {"balance": 5}
```
```python
# bank/api.py
from rest_framework import generics, permissions, serializers

from .locks import lock_account
from .models import Account

class AccountSerializer(serializers.ModelSerializer):
    class Meta:
        model = Account
        fields = ["name", "balance"]
        read_only_fields = ["balance"]

class AccountDetail(generics.RetrieveUpdateAPIView):
    serializer_class = AccountSerializer
    permission_classes = [permissions.IsAuthenticated]

    def get_queryset(self):
        return Account.objects.filter(owner=self.request.user)

    def update(self, request, *args, **kwargs):
        with lock_account(self.get_object().pk):
            return super().update(request, *args, **kwargs)  # loads the row again
```
```python
# bank/admin.py, continued
from .models import Deposit

@admin.register(Deposit)
class DepositAdmin(admin.ModelAdmin):
    def has_change_permission(self, request, obj=None):
        return False

    def save_model(self, request, obj, form, change):
        with lock_account(obj.account_id):
            obj.account.refresh_from_db()  # the form loaded it before the lock
            obj.account.balance += obj.amount
            obj.account.save(update_fields=["balance"])
            obj.save()
```
```python
# bank/management/commands/write_report.py
from holdfast.contrib.django import LockedCommand

class Command(LockedCommand):
    help = "Writes the report of a tenant."
    lock_when_held = "skip"

    def add_arguments(self, parser):
        parser.add_argument("tenant")

    def lock_key(self, *args, **options):
        return f"reports/{options['tenant']}"

    def handle(self, *args, **options):
        return f"written with fence {self.grant.fence}"
```
"""
"""The programs that the page describes only in words."""

LOAD_BEFORE_THE_LOCK = {
    "    account.refresh_from_db()": "    pass",
    "obj.account.refresh_from_db()": "pass",
    "def post(self, request, *args, **kwargs)": "def form_valid(self, form)",
    "super().post(request, *args, **kwargs)": "super().form_valid(form)",
    "def update(self, request, *args, **kwargs)": "def perform_update(self, serializer)",
    "super().update(request, *args, **kwargs)": "super().perform_update(serializer)",
    "return super().get_object(request, object_id, from_field)": "return account",
}
RELEASE_BEFORE_THE_COMMIT = {"wait=5, **options": "wait=5, transaction=False"}
LOSE_THE_LOCK = {
    "**options):\n        yield\n": """ttl=1, **options) as grant:
        yield
        hf.force_release(grant.key, token=grant.token, reason="test", operator="test")
        block_until(lambda: grant.is_lost)
""",
    "import logging\n": "import logging\nfrom kit.waiting import block_until\n",
}
ROW_LOCK_VIEWS = {
    "mysite/urls.py": """
from django.http import HttpResponse
from bank.deposits import add_to_balance
from bank.locks import hf
from kit.waiting import block_until

def deposit_with_row_lock(request, pk):
    add_to_balance(pk, 5)
    return HttpResponse()

def commit_in_block(request, pk):
    with hf.lock(f"accounts/{pk}", ttl=1) as grant:
        add_to_balance(pk, 5)
        hf.force_release(grant.key, token=grant.token, reason="test", operator="test")
        block_until(lambda: grant.is_lost)

urlpatterns += [path("row/<pk>/", deposit_with_row_lock), path("commit/<pk>/", commit_in_block)]
"""
}
"""Views that call the page's `add_to_balance`."""
PYTEST = ("-m", "pytest", "--disable-plugin-autoload", "-p", "pytest_django.plugin")
RECEIPT_TESTS = """
import pytest
from django.db import transaction
from bank.locks import hf

@hf.once("orders/1/receipt")
def send_receipt() -> None:
    print("SENT")

@pytest.mark.parametrize("run", [1, 2])
class TestReceipt:
    def test_with_rollback(self, db, run):
        with transaction.atomic():
            send_receipt()
        assert list(hf.all_closures(by="done"))

    def test_with_flush(self, transactional_db, run):
        send_receipt()
"""


def read_files(changes=None):
    """Return the page's code by the file that each block names in its first line, after the replacements in `changes`."""
    text = PAGE.read_text() + DESCRIBED
    for old, new in (changes or {}).items():
        assert text.count(old) == 1, old
        text = text.replace(old, new)
    files = {}
    for block in re.findall(r"^```python\n(.*?)^```$", text, re.MULTILINE | re.DOTALL):
        name = re.match(r"# (\S+\.py)", block)[1]
        files[name] = files.get(name, "") + block
    return files


def create_project(folder, address=None, changes=None):
    """Create the page's project on the database at `address`, or on the SQLite file that `startproject` chooses."""
    call_command("startproject", "mysite", str(folder))
    append_to_files(folder, PROJECT)
    append_to_files(folder, read_files(changes))
    if address is not None:
        append_to_files(folder, {"mysite/settings.py": build_database_settings(address)})


def send_requests(project, kind):
    output = run_python(project, REQUESTS, kind, settings=SETTINGS)
    return json.JSONDecoder().raw_decode(output)[0]


@pytest.fixture(
    params=[
        pytest.param("postgres_url", marks=pytest.mark.needs("postgres_server")),
        pytest.param("mariadb_url", marks=pytest.mark.needs("mariadb_server")),
    ]
)
def address(request):
    return request.getfixturevalue(request.param)


def test_every_recipe_keeps_both_updates_of_overlapping_requests(tmp_path, address):
    create_project(tmp_path, address)
    kept = send_requests(tmp_path, "overlap")
    assert list(kept.values()) == [True] * 20, kept


@pytest.mark.release
@pytest.mark.parametrize(
    "mistake", [LOAD_BEFORE_THE_LOCK, RELEASE_BEFORE_THE_COMMIT], ids=["load", "release"]
)
def test_every_recipe_loses_an_update_without_its_remedy(tmp_path, address, mistake):
    create_project(tmp_path, address, mistake)
    kept = send_requests(tmp_path, "overlap")
    assert list(kept.values()) == [False] * 20, kept


def test_every_recipe_answers_409_for_a_held_lock_and_503_without_a_store(tmp_path, postgres_url):
    create_project(tmp_path, postgres_url)
    assert send_requests(tmp_path, "refuse") == {
        "held": [409] * 5,
        "down": [503] * 5,
        "errors": ANSWERS,
    }


def test_every_recipe_rolls_back_and_invites_no_retry_after_a_lost_lock(tmp_path, postgres_url):
    create_project(tmp_path, postgres_url, LOSE_THE_LOCK)
    append_to_files(tmp_path, ROW_LOCK_VIEWS)
    outcomes = send_requests(tmp_path, "lose")
    unknown = [500, None, "The outcome is unknown. Check before you repeat."]
    assert outcomes.pop("commit_in_block") == [*unknown, "old", 5]
    assert list(outcomes.values()) == [[*unknown, "old", 0]] * 10, outcomes


@pytest.mark.parametrize(
    ("changes", "is_kept"),
    [({}, True), pytest.param({".select_for_update()": ""}, False, marks=pytest.mark.release)],
    ids=["unchanged", "no_row_lock"],
)
def test_overlapping_deposits_both_count_only_with_select_for_update(
    tmp_path, postgres_url, changes, is_kept
):
    create_project(tmp_path, postgres_url, changes)
    append_to_files(tmp_path, ROW_LOCK_VIEWS)
    assert send_requests(tmp_path, "overlap_row_locks") is is_kept


def run_tests_of_the_page(project):
    assert "Ran 1 test" in run_python(project, "manage.py", "test", settings=SETTINGS)
    assert "1 passed" in run_python(project, *PYTEST, "--ds", SETTINGS, settings=SETTINGS)


@pytest.mark.release
def test_tests_of_the_page_pass(tmp_path, address):
    create_project(tmp_path, address)
    run_tests_of_the_page(tmp_path)


@pytest.mark.release
def test_finished_key_reaches_the_next_test_unless_each_has_the_store_of_the_page(
    tmp_path, address
):
    create_project(tmp_path, address)
    append_to_files(tmp_path, {"receipts.py": RECEIPT_TESTS})
    command = (*PYTEST, "-s", "receipts.py")
    assert run_python(tmp_path, *command, "--noconftest", settings=SETTINGS).count("SENT") == 1
    assert run_python(tmp_path, *command, settings=SETTINGS).count("SENT") == 4


@pytest.mark.slow
def test_tests_of_the_page_pass_on_the_sqlite_of_a_new_project(tmp_path):
    create_project(tmp_path)
    run_tests_of_the_page(tmp_path)


def test_command_of_the_page_locks_per_tenant(locks):
    names = {"__name__": "write_report"}
    exec(read_files()["bank/management/commands/write_report.py"], names)  # noqa: S102 - our own page
    command = names["Command"]
    with override_settings(HOLDFAST_ADDRESS=locks.address), locks.client() as client:
        assert call_command(command(), "a", stdout=io.StringIO()) == "written with fence 1"
        assert client.acquire_lock("reports/a")
        assert call_command(command(), "a", stderr=io.StringIO()) is None
        assert call_command(command(), "b", stdout=io.StringIO()).startswith("written")
