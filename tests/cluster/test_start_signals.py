"""Tests of signals that reach a node or another command while it starts, as PID 1 of a container."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from holdfast_coordinator.local_cluster import find_free_ports
from kit.waiting import WITHIN_SECONDS, block_until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("node_processes", "root_privileges")]

SERVE = ("serve", "--node", "n1", "--bootstrap")
PAUSING_COMMAND = """
import os, runpy, sys
def pause(event, arguments):
    if event == {event!r} and {subject!r} in str(arguments[0]):
        os.write(2, b"paused")
        os.read(0, 1)
sys.addaudithook(pause)
runpy.run_module("holdfast", run_name="__main__")
"""
"""The command, which pauses at an audit event until its standard input is closed."""
IMPORTING = PAUSING_COMMAND.format(event="import", subject="click")
CONFIGURING = PAUSING_COMMAND.format(event="open", subject="cluster.yml")
RECOVERING = PAUSING_COMMAND.format(event="open", subject="journal-")
RESOLVING = f"""
import sys
sys.modules["uvloop"] = None  # it resolves names in C
{PAUSING_COMMAND.format(event="socket.getaddrinfo", subject="localhost")}
"""


@pytest.fixture(autouse=True)
def _config(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_config("127.0.0.1")


def write_config(*hosts):
    text = "cluster: c\ndata_dir: data\nnodes:\n"
    ports = find_free_ports(2 * len(hosts))
    for number, host in enumerate(hosts, 1):
        text += (
            f"- {{name: n{number}, http: '{host}:{ports.pop()}', raft: '{host}:{ports.pop()}'}}\n"
        )
    Path("cluster.yml").write_text(text)


def wait_for_log(text):
    block_until(Path("log").read_text, lambda log: text in log)


@contextlib.contextmanager
def pause_as_pid_1(program, *arguments):
    """Yield the process of `unshare` and the id of its child, once the child has paused."""
    words = ["unshare", "--pid", "--kill-child", sys.executable, "-c", program, *arguments]
    with (
        Path("log").open("w") as log,
        subprocess.Popen(words, stdin=subprocess.PIPE, stderr=log) as container,  # noqa: S603 - the test's own program
    ):
        try:
            wait_for_log("paused")
            children = Path(f"/proc/{container.pid}/task/{container.pid}/children")
            yield container, int(children.read_text())
        finally:
            container.kill()


@pytest.mark.parametrize(
    ("program", "number"),
    [
        pytest.param(IMPORTING, signal.SIGTERM, id="importing"),
        pytest.param(CONFIGURING, signal.SIGTERM, id="configuring"),
        pytest.param(RECOVERING, signal.SIGINT, id="recovering"),
    ],
)
def test_starting_node_stops_without_finishing_its_step(program, number):
    with pause_as_pid_1(program, *SERVE) as (container, pid):
        os.kill(pid, number)
        assert container.wait(WITHIN_SECONDS) == 0


def test_interrupted_node_starts_again_and_defers_an_early_reload():
    with pause_as_pid_1(RECOVERING, *SERVE) as (container, pid):
        os.kill(pid, signal.SIGTERM)
        assert container.wait(WITHIN_SECONDS) == 0
    with pause_as_pid_1(IMPORTING, *SERVE) as (container, pid):
        os.kill(pid, signal.SIGHUP)
        container.stdin.close()
        wait_for_log('"config_reloaded"')
        wait_for_log('"ready"')
        os.kill(pid, signal.SIGTERM)
        assert container.wait(WITHIN_SECONDS) == 0
    assert '"stopped"' in Path("log").read_text()


def test_node_stops_while_the_lookup_of_a_peer_hangs():
    write_config("127.0.0.1", "localhost", "localhost")
    with pause_as_pid_1(RESOLVING, *SERVE) as (container, pid):
        wait_for_log('"serving"')
        os.kill(pid, signal.SIGTERM)
        assert container.wait(WITHIN_SECONDS) == 0


def test_other_command_reports_the_signal_in_its_exit_code():
    with pause_as_pid_1(IMPORTING, "config", "check") as (container, pid):
        os.kill(pid, signal.SIGTERM)
        assert container.wait(WITHIN_SECONDS) == 143


def test_stopped_backup_removes_its_partial_file():
    program = PAUSING_COMMAND.format(event="socket.connect", subject="")
    endpoint = f"http://127.0.0.1:{find_free_ports(1)[0]}"
    with pause_as_pid_1(program, "backup", "saved", "--endpoints", endpoint) as (container, pid):
        assert list(Path().glob("*saved*"))
        os.kill(pid, signal.SIGTERM)
        assert container.wait(WITHIN_SECONDS) == 143
    assert not list(Path().glob("*saved*"))


def test_importing_the_library_changes_no_signal():
    program = """
import signal
def read():
    return [signal.getsignal(each) for each in signal.Signals], signal.pthread_sigmask(signal.SIG_BLOCK, [])
before = read()
import holdfast.__main__
assert holdfast.errors.LockLost is holdfast.LockLost
assert read() == before
"""
    assert subprocess.call([sys.executable, "-c", program, *SERVE], timeout=WITHIN_SECONDS) == 0  # noqa: S603 - the test's own program
