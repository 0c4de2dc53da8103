"""Tests of a command with processes that `holdfast` may not signal, as under `sudo`.

`holdfast` runs as root without the capability to signal other users, and its program changes to another user.
"""

# ruff: noqa: S603 - the tests run their own command lines

from __future__ import annotations

import contextlib
import shlex
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

import holdfast
from holdfast.cli.run import process_group
from kit.command import run
from kit.waiting import WITHIN_SECONDS, block_until

pytestmark = pytest.mark.slow

WITHOUT_CAP_KILL = ("setpriv", "--bounding-set=-kill", "--inh-caps=-kill")
WORK = "sh -c 'echo $$; read go'"
"""Prints its process id, and runs until its input ends."""
FOREIGN_WORK = f"setpriv --reuid=65534 {WORK}"
WARNING = "cannot stop all of the command: may not signal another user's processes"


class Job:
    """A running `holdfast lock` whose work has begun. The work ends at the latest when the block does."""

    def __init__(self, process: subprocess.Popen[bytes], log: Path) -> None:
        self.process, self.log = process, log
        assert process.stdout is not None
        self.work = int(process.stdout.readline())

    def wait_for_message(self, text: str) -> None:
        block_until(lambda: text in self.log.read_text())

    def finish(self) -> int:
        self.process.communicate(timeout=WITHIN_SECONDS)
        return self.process.returncode


@pytest.fixture
def client(tmp_path, monkeypatch):
    url = f"sqlite:///{tmp_path}/locks.db"
    monkeypatch.setenv("HOLDFAST_ENDPOINTS", url)
    with holdfast.connect_sync(url) as client:
        yield client


@pytest.fixture
def start(root_privileges, client, tmp_path):
    log = tmp_path / "log"
    with contextlib.ExitStack() as stack:

        def start_job(script: str) -> Job:
            lock = shlex.split("-m holdfast lock --ttl=20 --grace=0.1 k sh -c")
            process = subprocess.Popen(
                [*WITHOUT_CAP_KILL, sys.executable, *lock, script],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=stack.enter_context(log.open("wb")),
                start_new_session=True,
            )
            return Job(stack.enter_context(process), log)

        yield start_job


def force_lock() -> None:
    assert run("force", "k", "--reason=test", "--operator=ops").exit_code == 0


@pytest.mark.parametrize(
    "script", [f"exec {FOREIGN_WORK}", f"{FOREIGN_WORK}; true"], ids=["leader", "member"]
)
def test_lock_is_kept_after_sigterm_until_the_other_users_work_ends(start, client, script):
    job = start(script)
    job.process.terminate()
    job.wait_for_message(f"{WARNING} [{job.work}]")
    assert client.read_lock("k").holders
    job.finish()
    assert not client.read_lock("k").holders
    assert job.log.read_text().count(WARNING) == 1


def test_lost_lock_is_reported_with_the_work_that_runs_on(start):
    job = start(f"{FOREIGN_WORK}; true")
    force_lock()
    assert job.process.wait(WITHIN_SECONDS) == 75
    assert f"{WARNING} [{job.work}]" in job.log.read_text()


def test_leftover_process_of_another_user_is_named_when_it_cannot_be_stopped(start):
    job = start(f"exec 3<&0; {FOREIGN_WORK} <&3 &")
    job.wait_for_message("waiting for its leftover processes")
    job.process.terminate()
    job.wait_for_message(f"{WARNING} [{job.work}]")
    assert job.finish() == 128 + signal.SIGTERM


def test_work_of_the_same_user_is_stopped_without_a_warning(start):
    job = start(f"{WORK}; true")
    force_lock()
    assert job.process.wait(WITHIN_SECONDS) == 75
    assert "may not signal" not in job.log.read_text()


@pytest.mark.skipif(
    sys.platform != "linux", reason="a refusal for a group is evidence only on Linux"
)
@pytest.mark.parametrize(
    ("leader_error", "named"), [(PermissionError, "[42]"), (ProcessLookupError, "in group 42")]
)
def test_forbidden_processes_are_noticed_without_proc(tmp_path, monkeypatch, leader_error, named):
    def refuse_with(error: type[OSError]):
        def send(target: int, number: int) -> None:
            raise error

        return send

    fake_os = SimpleNamespace(kill=refuse_with(leader_error), killpg=refuse_with(PermissionError))
    monkeypatch.setattr(process_group, "os", fake_os)
    monkeypatch.setattr(process_group, "PROC", tmp_path / "absent")
    assert process_group.describe_forbidden(42) == f"another user's processes {named}"
