"""Tests of `holdfast reconcile`, using generated modules that leave keys in doubt when they are imported."""

from __future__ import annotations

import json
import logging
import os
import signal
import subprocess
import sys
import textwrap
import threading
import uuid

import pytest
from click.testing import CliRunner

import holdfast
from holdfast.cli import output
from holdfast.cli.app import command
from holdfast.cli.records import pass_report
from holdfast.locks.acquiring.cluster_calls import ClusterCalls
from holdfast.once import scheduler

pytestmark = pytest.mark.slow

SHOP = """
import contextlib, functools, signal
import holdfast

hf = holdfast.connect_sync(ADDRESS)
answers, asked, charged = {}, [], []

def find(payment: str, amount: int):
    asked.append(payment)
    answer = answers.get(payment, amount)
    if isinstance(answer, Exception):
        raise answer
    return answer() if callable(answer) else answer

def logged(function):
    return functools.wraps(function)(lambda *args: function(*args))

@logged
@hf.once("payments/{payment}", recover=find, verify=False, keep=True)
def collect(payment: str, amount: int) -> int:
    charged.append(payment)
    if charged.count(payment) == 1:
        raise TimeoutError
    return amount

for payment in "123":
    with contextlib.suppress(TimeoutError):
        collect(payment, 500)
"""


class Project:
    """A generated Python module in the current directory, for `holdfast reconcile` to import."""

    def __init__(self, folder):
        self.folder = folder
        self.name = f"shop_{uuid.uuid4().hex}"

    def write(self, *parts):
        source = "\n".join(map(textwrap.dedent, parts))
        (self.folder / f"{self.name}.py").write_text(f"ADDRESS = 'memory://{self.name}'\n{source}")

    def run(self, *options, suffix=""):
        words = ["reconcile", self.name + suffix, "--older-than", "0", *options]
        return CliRunner().invoke(command, words, catch_exceptions=False)

    @property
    def module(self):
        return sys.modules[self.name]


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)
    made = Project(tmp_path)
    yield made
    sys.modules.pop(made.name, None)


@pytest.mark.parametrize("suffix", ["", ":collect"])
def test_single_pass_settles_a_decorated_function_and_exits_0(project, suffix):
    project.write(SHOP, "alias = collect")
    result = project.run("--once", suffix=suffix)
    assert result.exit_code == 0
    assert "3 settled, 0 reopened, 0 pending, 0 in doubt" in result.stdout
    assert project.module.asked == project.module.charged == ["1", "2", "3"]


def test_open_keys_are_listed_with_escaped_reasons_and_exit_1(project):
    project.write(SHOP, r"answers.update({'1': OSError('\x1b[2J\nx'), '2': holdfast.NOT_DONE})")
    result = project.run("--once")
    assert result.exit_code == 1
    assert "failed        payments/1  OSError: " in result.stdout
    assert "not_done      payments/2  not found" in result.stdout
    assert "\x1b" not in result.output
    assert len(result.stdout.splitlines()) == 4


def test_json_has_every_key_and_a_pending_one_is_not_in_doubt(project):
    project.write(SHOP, "answers.update({'1': holdfast.Pending(), '2': holdfast.NOT_DONE})")
    result = project.run("--once", "--json", "--reopen-after", "0", "--concurrency", "2")
    report = json.loads(result.stdout)
    assert [each["outcome"] for each in report["keys"]] == ["pending", "reopened", "settled"]
    assert (result.exit_code, report["in_doubt"], report["complete"]) == (0, 0, True)


def test_rerun_runs_the_body_of_a_key_that_is_not_done(project):
    project.write(SHOP, "answers['2'] = holdfast.NOT_DONE")
    assert project.run("--once", "--rerun", "--reopen-after", "0").exit_code == 0
    assert project.module.charged == ["1", "2", "3", "2"]


def test_rerun_leaves_an_older_attempt_than_rerun_within_to_a_person(project):
    project.write(SHOP, "answers['2'] = holdfast.NOT_DONE")
    result = project.run("--once", "--rerun", "--reopen-after", "0", "--rerun-within", "0")
    assert (result.exit_code, project.module.charged) == (1, ["1", "2", "3"])
    assert "exceeds rerun_within" in result.stdout


def test_async_method_is_reconciled_on_its_own_client_beside_a_blocking_function(project):
    project.write(
        SHOP,
        """
        other = holdfast.connect(ADDRESS + "-refunds")

        class Service:
            async def find(self, refund: str):
                return self.answer

            @other.once("refunds/{refund}", recover=find, verify=False)
            async def refund(self, refund: str) -> int: ...

        service = Service()
        service.answer = 7

        with holdfast.connect_sync(ADDRESS + "-refunds") as earlier, contextlib.suppress(OSError):
            @earlier.once("refunds/{refund}")
            def fail(refund: str):
                raise OSError
            fail("9")
        del fail
        """,
    )
    result = project.run("--once")
    assert "settled       refunds/9" in result.stdout
    assert (result.exit_code, len(result.stderr.splitlines())) == (0, 1)


@pytest.mark.parametrize(("options", "exit_code"), [((), 0), (("--once",), 128 + signal.SIGTERM)])
def test_signal_lets_the_running_lookup_finish_and_starts_no_other(project, options, exit_code):
    project.write(
        SHOP, "answers = dict.fromkeys('123', lambda: signal.raise_signal(signal.SIGTERM) or 5)"
    )
    result = project.run(*options)
    assert (result.exit_code, len(project.module.asked)) == (exit_code, 1)
    assert "1 settled, 0 reopened, 0 pending, 0 in doubt; the pass is incomplete" in result.stdout


STOP_AND_AWAIT_NOTICE = """
import threading
from holdfast.cli.commands import reconcile
told, print_notice = threading.Event(), reconcile.print_notice
def stop_and_await_notice():
    reconcile.print_notice = lambda text: (print_notice(text), told.set())
    try:
        signal.raise_signal(signal.SIGTERM)
        return told.wait(60) and 5
    finally:
        reconcile.print_notice = print_notice
answers = dict.fromkeys('123', stop_and_await_notice)
"""


def test_signal_during_a_lookup_says_what_the_command_waits_for(project):
    project.write(SHOP, STOP_AND_AWAIT_NOTICE)
    assert "stopping after the running lookups (1); a second signal" in project.run().stderr


def test_second_signal_interrupts_the_lookup(project):
    project.write(
        SHOP, "answers = dict.fromkeys('123', lambda: [signal.raise_signal(2) for _ in 'ab'])"
    )
    assert (project.run().exit_code, len(project.module.asked)) == (130, 1)


STOP_AT_FIFTH_LOOKUP = """
def answer_until_stopped(answer):
    if asked.count("1") == 5:
        signal.raise_signal(signal.SIGINT)
    if isinstance(answer, Exception):
        raise answer
    return answer
"""
QUICKLY = ("--every", "0.01")


def test_repeated_lookups_without_news_print_nothing(project):
    project.write(
        SHOP, STOP_AT_FIFTH_LOOKUP, "answers['1'] = lambda: answer_until_stopped(holdfast.NOT_DONE)"
    )
    result = project.run(*QUICKLY)
    assert (result.exit_code, project.module.asked.count("1")) == (0, 5)
    keys = sorted(line.split()[:2] for line in result.stdout.splitlines() if "payments/" in line)
    assert keys == [
        ["not_done", "payments/1"],
        ["settled", "payments/2"],
        ["settled", "payments/3"],
    ]


def test_unreachable_store_is_tried_again(project, monkeypatch):
    errors, read = [holdfast.Unreachable("no node")] * 4, ClusterCalls._read_due_keys

    async def fail_at_first(*args):
        if errors:
            raise errors.pop()
        return await read(*args)

    monkeypatch.setattr(ClusterCalls, "_read_due_keys", fail_at_first)
    project.write(
        SHOP, STOP_AT_FIFTH_LOOKUP, "answers['1'] = lambda: answer_until_stopped(holdfast.NOT_DONE)"
    )
    result = project.run(*QUICKLY)
    assert (result.exit_code, "no node; trying again in 0.01 s" in result.stderr) == (0, True)
    assert "answers again" in result.stderr
    assert "settled       payments/3" in result.stdout


def test_blocking_lookups_use_the_main_thread_and_a_hanging_one_holds_up_no_other(
    project, monkeypatch
):
    monkeypatch.setattr(scheduler, "YIELD_SECONDS", 0.05)
    monkeypatch.setattr(scheduler, "HANG_SECONDS_MIN", 0.05)
    project.write(
        SHOP,
        """
        import threading
        is_last_asked, threads = threading.Event(), []

        def hang():
            threads.append(threading.current_thread())
            return 5 if is_last_asked.wait(30) else holdfast.NOT_DONE

        answers.update({"1": hang, "3": lambda: is_last_asked.set() or 5})
        """,
    )
    result = project.run("--once")
    assert (result.exit_code, project.module.threads) == (0, [threading.main_thread()])


def test_single_pass_serves_the_other_clients_if_one_store_fails(project):
    project.write(
        """
        import holdfast
        other = holdfast.connect_sync(ADDRESS + "-mails")

        @other.once("mails/{mail}", recover=lambda mail: 1, verify=False)
        def send(mail: str) -> int: ...

        other.close()
        """,
        SHOP,
    )
    result = project.run("--once")
    assert (result.exit_code, "closed" in result.stderr) == (1, True)
    assert "3 settled, 0 reopened, 0 pending, 0 in doubt; the pass is incomplete" in result.stdout


@pytest.mark.parametrize(
    ("error", "options", "exit_code"),
    [(holdfast.Unreachable("why"), ["--once"], 69), (holdfast.Unsuitable("why"), [], 1)],
)
def test_store_error_that_is_not_retried_ends_the_command(
    project, monkeypatch, error, options, exit_code
):
    async def fail(*_):
        raise error

    monkeypatch.setattr(ClusterCalls, "_send_read_request", fail)
    project.write(SHOP)
    result = project.run(*options)
    assert (result.exit_code, result.stdout) == (exit_code, "")
    assert "why" in result.stderr


def test_long_pass_shows_progress_and_bounds_its_list(project, monkeypatch):
    monkeypatch.setattr(output, "PROGRESS_SECONDS", 0)
    monkeypatch.setattr(pass_report, "OPEN_KEYS_SHOWN_MAX", 1)
    project.write(SHOP)
    result = project.run("--once", "--older-than", "60")
    assert "2 of 3 keys" in result.stderr
    assert "young         2 more" in result.stdout


@pytest.mark.parametrize(("older_than", "is_young"), [("60", True), ("0", False)])
def test_pass_names_the_option_only_if_it_leaves_young_keys(project, older_than, is_young):
    project.write(SHOP)
    result = project.run("--once", "--older-than", older_than)
    assert ("young" in result.stdout) is is_young
    assert result.stderr.count("pass --older-than 0") == int(is_young)


def test_functions_that_cannot_be_reconciled_are_named(project):
    project.write(
        SHOP,
        """
        @hf.once("a/{payment}", recover=find, verify=False)
        def unkept(payment: str, amount: int): ...

        @hf.once("b/{payment}/{amount}", recover=find, verify=False)
        def in_key(payment: str, amount: int): ...

        @hf.once("c/{payment}")
        def blind(payment: str): ...
        """,
    )
    notices = project.run("--once").stderr
    assert "unkept keeps no arguments" in notices
    assert "blind is skipped: it has no recover" in notices
    assert "in_key keeps" not in notices


@pytest.mark.parametrize(
    ("source", "suffix", "message"),
    [
        ("", "", "nothing to reconcile"),
        ("", "_absent", "run this in the project's directory"),
        ("", ".py", "not a module name"),
        ("", ":collect", "has no attribute 'collect'"),
        ("collect = len", ":collect", "is not a `once` handler"),
        ("import absent_dependency", "", "line 2, in <module>"),
        ("raise SystemExit(0)", "", "cannot import"),
    ],
)
def test_unusable_target_exits_2_with_the_reason(project, source, suffix, message):
    project.write(source)
    result = project.run("--once", suffix=suffix)
    assert (result.exit_code, result.stdout) == (2, "")
    assert message in result.stderr


def test_django_is_set_up_and_expired_connections_are_closed_before_a_pass(project):
    (project.folder / "settings.py").write_text(
        "INSTALLED_APPS = ['django.contrib.contenttypes']\n"
        "DATABASES = {'default': {'ENGINE': 'django.db.backends.sqlite3', 'NAME': 'db'}}\n"
    )
    project.write(
        SHOP,
        """
        from django.contrib.contenttypes.models import ContentType
        from django.db import connection

        connection.ensure_connection()
        answers["1"] = lambda: 5 if connection.connection is None else holdfast.NOT_DONE
        """,
    )
    ended = subprocess.run(  # noqa: S603 - this interpreter
        [sys.executable, "-m", "holdfast", "reconcile", project.name, "--once", "--older-than=0"],
        env={**os.environ, "DJANGO_SETTINGS_MODULE": "settings"},
        capture_output=True,
        text=True,
        timeout=50,
        check=False,
    )
    assert (ended.returncode, "3 settled" in ended.stdout) == (0, True), ended.stderr


def test_overdue_key_that_recover_does_not_find_counts_as_in_doubt(project):
    project.write(
        SHOP,
        """
        answers["1"] = holdfast.Pending(check_after=0)
        with contextlib.suppress(holdfast.Pending):
            collect("1", 500)
        answers["1"] = holdfast.NOT_DONE
        """,
    )
    result = project.run("--once")
    assert (result.exit_code, "0 pending, 1 in doubt" in result.stdout) == (1, True)


def test_failing_recover_prints_one_escaped_traceback_for_all_lookups(project, monkeypatch):
    monkeypatch.setattr(logging.getLogger("holdfast"), "hasHandlers", lambda: False)
    project.write(
        SHOP,
        STOP_AT_FIFTH_LOOKUP,
        r"answers['1'] = lambda: answer_until_stopped(OSError('\x1b[2J'))",
    )
    result = project.run(*QUICKLY)
    assert (project.module.asked.count("1"), result.stderr.count("Traceback")) == (5, 1)
    assert r"OSError: \x1b[2J" in result.stderr


@pytest.mark.parametrize(("prefix", "warns"), [("all", True), ("{self.account}", False)])
def test_method_whose_key_does_not_name_its_instance_is_warned_of(project, prefix, warns):
    project.write(f"""
        import holdfast
        hf = holdfast.connect_sync(ADDRESS)

        class Shop:
            account = "eu"

            @hf.payment("{prefix}/{{order}}", find=None, book=lambda *_: None, resend_for=0)
            def collect(self, order): ...

        shop = Shop()
    """)
    result = project.run("--once")
    assert (result.exit_code, "other instances" in result.stderr) == (0, warns)
