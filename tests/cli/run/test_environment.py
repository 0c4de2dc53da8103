"""Tests that a user's program inherits from the caller of `holdfast` what it would inherit without it."""

# ruff: noqa: S603 - the tests run their own command lines

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from kit.waiting import WITHIN_SECONDS

pytestmark = pytest.mark.slow

needs_proc = pytest.mark.skipif(not Path("/proc/self/environ").exists(), reason="needs /proc")

PRINT_CTYPE = """
import pathlib, sys
from holdfast.cli.run import environment
environment.INITIAL_ENVIRONMENT = pathlib.Path(sys.argv[1])
print(ascii(environment.read_caller_environment().get("LC_CTYPE")))
"""
PIPE_BACKUP = """
import os, pathlib
from holdfast_coordinator.cli.backup_pipe import deliver_backup
deliver_backup(pathlib.Path(os.devnull), "name", 'echo "${LC_CTYPE-unset}" >&2')
"""
IGNORE_AND_EXECUTE = """
import os, signal, sys
signal.signal(signal.SIGPIPE, signal.SIG_DFL)
signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
for number in (signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGTSTP):
    signal.signal(number, signal.SIG_DFL)
for name in sys.argv[1].split():
    signal.signal(signal.Signals[name], signal.SIG_IGN)
signal.pthread_sigmask(signal.SIG_SETMASK, [signal.SIGUSR2])
os.execvp(sys.argv[2], sys.argv[2:])
"""


def run_program(*words: str, **variables: str) -> subprocess.CompletedProcess[bytes]:
    """Run a program as cron does: without a terminal, and without a locale unless `variables` has one."""
    kept = {name: os.environ[name] for name in ("PATH", "PYTHONPATH") if name in os.environ}
    return subprocess.run(
        words,
        env=kept | variables,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        start_new_session=True,
        timeout=WITHIN_SECONDS,
        check=False,
    )


@pytest.fixture
def holdfast(tmp_path):
    options = ("--endpoints", f"sqlite:///{tmp_path}/locks.db", "--ttl=60")
    return lambda name, *words: (sys.executable, "-m", "holdfast", name, *options, *words)


@needs_proc
@pytest.mark.parametrize("value", [None, "", "C", "POSIX", "no_SUCH.\udcff=", "C.UTF-8"])
def test_lc_ctype_is_exactly_the_callers(value):
    variables = {} if value is None else {"LC_CTYPE": value}
    done = run_program(sys.executable, "-c", PRINT_CTYPE, "/proc/self/environ", **variables)
    assert done.stdout.decode().strip() == ascii(value)


@pytest.mark.skipif(sys.version_info >= (3, 15), reason="the UTF-8 mode is always on")
@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({}, None),
        ({"LC_CTYPE": "C", "LANG": "C.UTF-8"}, "C"),
        ({"LC_CTYPE": "C.UTF-8"}, "C.UTF-8"),
        ({"LC_CTYPE": "C.UTF-8", "LC_ALL": "C"}, "C.UTF-8"),
        ({"LC_CTYPE": "C.UTF-8", "PYTHONUTF8": "1"}, "C.UTF-8"),
    ],
)
def test_lc_ctype_selects_the_callers_locale_without_proc(tmp_path, variables, expected):
    done = run_program(sys.executable, "-c", PRINT_CTYPE, str(tmp_path / "absent"), **variables)
    assert done.stdout.decode().strip() == ascii(expected)


@needs_proc
@pytest.mark.parametrize("name", ["lock", "elect", "once"])
def test_program_gets_the_callers_environment_and_only_the_documented_variables(holdfast, name):
    variables = {"LATIN_\udcfc": "M\udcfcller=1\n", "EMPTY": ""}
    plain, wrapped = (
        set(run_program(*wrapper, "env", "-0", **variables).stdout.split(b"\0"))
        for wrapper in ((), holdfast(name, "k"))
    )
    added = ["LOCK", "TOKEN", "FENCE", "DEADLINE", "PREVIOUS"]
    if name == "once":
        added.append("IDEMPOTENCY_KEY")
    different = {entry.partition(b"=")[0].decode() for entry in plain ^ wrapped}
    assert different == {f"HOLDFAST_{each}" for each in added}


@needs_proc
def test_recover_and_the_backup_pipe_get_no_locale_from_python(holdfast):
    recover = '--recover=echo "${LC_CTYPE-unset}"'
    looked = run_program(*holdfast("once", "--verify=always", recover, "k", "false"))
    piped = run_program(sys.executable, "-c", PIPE_BACKUP)
    assert (looked.stdout, piped.stderr) == (b"unset\n", b"unset\n")


@needs_proc
def test_program_inherits_blocked_and_ignored_signals(holdfast):
    def read_masks(*wrapper: str) -> list[int]:
        caller = (sys.executable, "-c", IGNORE_AND_EXECUTE, "SIGHUP SIGALRM")
        done = run_program(*caller, *wrapper, "grep", "^Sig[BI]", "/proc/self/status")
        # The C library uses signals above 31 for itself.
        return [int(mask, 16) % 2**31 for mask in done.stdout.split()[1::2]]

    plain = read_masks()
    assert all(plain)
    assert read_masks(*holdfast("lock", "k")) == plain


def test_failure_is_no_success_if_the_caller_ignores_sigchld(holdfast):
    caller = (sys.executable, "-c", IGNORE_AND_EXECUTE, "SIGCHLD")
    done = run_program(*caller, *holdfast("once", "k", "sh", "-c", "exit 3"))
    assert done.returncode == 3
    assert b"is in doubt" in done.stderr
