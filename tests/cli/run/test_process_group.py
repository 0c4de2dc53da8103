"""Tests of `holdfast once`, `lock` and `elect` on real terminals: leftover processes, signals and file descriptors."""

# ruff: noqa: S603, S607 - the tests run their own command lines

from __future__ import annotations

import contextlib
import os
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import holdfast
from kit.command import run
from kit.terminal import Terminal
from kit.waiting import WITHIN_SECONDS, block_until, has_ended

pytestmark = pytest.mark.slow

HOLDFAST = (sys.executable, "-m", "holdfast")
TRAP = "trap 'kill -KILL $!; exit 0' INT QUIT HUP TERM; cat never & read go; echo $$ > ready; wait"
"""Exits with 0 when it is interrupted. It is ready after a line from the terminal, which shows that it is in the foreground."""
LEFTOVER = "(trap '' TERM; echo $$ > ready; read go < never; echo paid > paid) &"
"""Ignores SIGTERM, and as a background process also SIGINT. It pays after a line in the pipe `never`."""


@pytest.fixture(autouse=True)
def client(tmp_path, monkeypatch, line):
    url = f"sqlite:///{tmp_path}/locks.db"
    monkeypatch.setenv("HOLDFAST_ENDPOINTS", url)
    monkeypatch.chdir(tmp_path)
    with holdfast.connect_sync(url) as client:
        yield client


@pytest.fixture
def open_terminal():
    with contextlib.ExitStack() as stack:

        def start(*words: str) -> Terminal:
            terminal = Terminal(*words)
            stack.callback(terminal.wait)
            stack.callback(terminal.process.kill)
            stack.callback(terminal.device.close)
            return terminal

        yield start


def wait_until_ready() -> int:
    """Wait until the command has written its process group id to the file `ready`, and return the id."""
    return block_until(lambda: int(Path("ready").read_text()), ignoring=(OSError, ValueError))


def read_state(client) -> str:
    lock = client.read_lock("k")
    return "held" if lock.holders else "free" if lock.closed is None else lock.closed.by


@pytest.mark.parametrize(
    ("event", "number"),
    [
        ("\x03", signal.SIGINT),
        ("\x1c", signal.SIGQUIT),
        ("close", signal.SIGHUP),
        ("signal the group", signal.SIGTERM),
    ],
)
def test_interrupted_command_whose_trap_exits_0_leaves_doubt(open_terminal, client, event, number):
    terminal = open_terminal(*HOLDFAST, "once", "k", "sh", "-c", TRAP)
    terminal.type("go\n")
    group = wait_until_ready()
    if event == "close":
        terminal.device.close()
    elif event == "signal the group":
        os.killpg(group, number)
    else:
        terminal.type(event)
    assert (terminal.wait(), read_state(client)) == (128 + number, "in_doubt")


def test_end_of_input_from_a_closed_terminal_leaves_doubt(open_terminal, client):
    """If the terminal closes while `holdfast once` runs a command, the run must not be recorded as a success.

    Here the parent shell catches SIGHUP, so neither holdfast nor the command gets that signal. The command just sees
    its input end and exits with 0, although its work may be incomplete. Its outcome must be recorded as unknown.
    """
    once = shlex.join([*HOLDFAST, "once", "k", "sh", "-c", "read go; echo $$ > ready; cat; true"])
    terminal = open_terminal("sh", "-c", f"trap : HUP; {once}; exit $?")
    terminal.type("go\n")
    wait_until_ready()
    terminal.device.close()
    assert (terminal.wait(), read_state(client)) == (129, "in_doubt")


def test_command_under_nohup_outlives_its_terminal_and_is_done(open_terminal, client, line):
    script = "read go; echo $$ > ready; read go < never; kill -HUP 0"
    once = shlex.join([*HOLDFAST, "once", "k", "sh", "-c", script])
    terminal = open_terminal("sh", "-c", f"trap '' HUP; exec {once}")
    terminal.type("go\n")
    wait_until_ready()
    terminal.device.close()
    line.never.write_text("go\n")
    assert (terminal.wait(), read_state(client)) == (0, "done")


def test_ctrl_c_during_recover_whose_trap_exits_0_keeps_doubt(open_terminal, client):
    run("once", "k", "false")
    recover = TRAP.replace("read go", "read go < /dev/tty")
    terminal = open_terminal(*HOLDFAST, "once", "--recover", recover, "k", "true")
    terminal.type("go\n")
    wait_until_ready()
    terminal.type("\x03")
    assert (terminal.wait(), read_state(client)) == (130, "in_doubt")


def test_ctrl_c_under_lock_records_a_failed_hold(open_terminal, client):
    terminal = open_terminal(*HOLDFAST, "lock", "k", "sh", "-c", TRAP)
    terminal.type("go\n")
    wait_until_ready()
    terminal.type("\x03")
    assert terminal.wait() == 0
    assert run("lock", "k", "sh", "-c", 'test "$HOLDFAST_PREVIOUS" = failed').exit_code == 0


def test_command_reads_the_terminal_after_recover_and_ctrl_z(open_terminal, client):
    run("once", "k", "false")
    script = 'read first; echo $$ > ready; read second; test "$first $second" = "a b"'
    terminal = open_terminal(*HOLDFAST, "once", "--recover=cat; exit 199", "k", "sh", "-c", script)
    terminal.type("a\n")
    wait_until_ready()
    terminal.type("\x1ab\n")
    assert (terminal.wait(), read_state(client)) == (0, "done")


@pytest.mark.parametrize("is_terminated", [False, True])
def test_key_is_held_until_the_leftover_process_ends(open_terminal, client, line, is_terminated):
    script = LEFTOVER + (" wait" if is_terminated else "")
    terminal = open_terminal(*HOLDFAST, "once", "-q", "k", "sh", "-c", script)
    wait_until_ready()
    if is_terminated:
        terminal.process.terminate()
    terminal.wait_for_output("waiting for its leftover processes")
    assert read_state(client) == "held"
    line.never.write_text("go\n")
    expected = (143, "in_doubt") if is_terminated else (0, "done")
    assert (terminal.wait(), read_state(client)) == expected
    assert Path("paid").exists()


@pytest.mark.parametrize(("event", "exit_code"), [("ctrl-c", 130), ("kill", -9)])
def test_suspended_leftover_process_is_killed_when_the_wait_ends(
    open_terminal, client, event, exit_code
):
    script = f"{LEFTOVER} echo $! > leftover"
    terminal = open_terminal(*HOLDFAST, "once", "--grace=0.1", "k", "sh", "-c", script)
    terminal.wait_for_output("waiting for its leftover processes")
    os.killpg(wait_until_ready(), signal.SIGSTOP)
    if event == "ctrl-c":
        terminal.type("\x03")
    else:
        terminal.process.kill()
    assert terminal.wait() == exit_code
    block_until(lambda: has_ended(int(Path("leftover").read_text())))
    assert read_state(client) != "done"


def test_command_starts_after_the_leftover_process_of_recover_has_ended():
    run("once", "k", "false")
    recover = "(while kill -0 $$ 2> /dev/null; do :; done; touch looked) & exit 199"
    assert run("once", "--recover", recover, "k", "test", "-e", "looked").exit_code == 0


@pytest.mark.usefixtures("root_privileges")
@pytest.mark.parametrize(
    "container",
    [
        pytest.param([], id="holdfast is the first process, with a foreign /proc"),
        pytest.param(
            ["--mount-proc", sys.executable, "-c", "import subprocess, sys; sys.exit(subprocess.call(sys.argv[1:]))"],
            id="the first process reaps no orphan",
        ),
    ],
)  # fmt: skip
def test_zombie_orphan_in_a_container_does_not_keep_the_lock(client, container):
    script = "(while kill -0 $$ 2> /dev/null; do :; done; touch paid) &"
    words = [
        "unshare",
        "--pid",
        "--kill-child",
        *container,
        *HOLDFAST,
        "once",
        "k",
        "sh",
        "-c",
        script,
    ]
    subprocess.run(words, check=True, timeout=WITHIN_SECONDS)
    assert (read_state(client), Path("paid").exists()) == ("done", True)


def test_recover_leaves_standard_input_and_inherited_descriptors_to_the_command():
    run("once", "k", "false")
    Path("file").write_text("file\n")
    recover = "cat; cat <&3; cat /dev/fd/63; exit 199"
    once = shlex.join([*HOLDFAST, "once", "--recover", f"exec > /dev/null; {recover}", "k"])
    script = f"echo pipe | {once} cat - /dev/fd/3 <(echo substitution) 3< file"
    done = subprocess.run(["bash", "-c", script], capture_output=True, text=True, check=False)
    assert done.stdout == "pipe\nfile\nsubstitution\n"


@pytest.mark.parametrize(
    ("name", "store"),
    [
        ("once", None),
        pytest.param("lock", "postgres_url", marks=pytest.mark.needs("postgres_server")),
        pytest.param("elect", "cluster_endpoints", marks=pytest.mark.needs("node_processes")),
    ],
)
def test_command_has_the_inherited_descriptors_and_none_of_holdfast(request, name, store):
    options = [] if store is None else ["--endpoints", request.getfixturevalue(store)]

    def list_descriptors(*wrapper: str) -> bytes:
        script = f"{shlex.join(wrapper)} ls /dev/fd 7< /dev/null"
        return subprocess.run(["sh", "-c", script], capture_output=True, check=True).stdout

    assert list_descriptors(*HOLDFAST, name, *options, "descriptors") == list_descriptors()
