"""Tests that a command awaits and stops the processes that have left its program's process group, and no others."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shlex
import signal
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

import holdfast
from kit.waiting import WITHIN_SECONDS, has_ended, until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows the descent of orphans"),
]

HOLDFAST = shlex.join([sys.executable, "-m", "holdfast"])
WORK = "trap '' TERM; echo $$ > said; read go < never"
"""Reports its process id, and works until a line arrives in the pipe `never`. Only SIGKILL stops it."""
IN_OWN_GROUP = f"set -m; sh -c {shlex.quote(WORK)} &"
ORPHAN = f"({IN_OWN_GROUP}); exec sleep 120"
"""The program runs on, and is no longer an ancestor of the work."""


@pytest.fixture(autouse=True)
def client(tmp_path, monkeypatch, line):
    url = f"sqlite:///{tmp_path}/locks.db"
    monkeypatch.setenv("HOLDFAST_ENDPOINTS", url)
    monkeypatch.chdir(tmp_path)
    with holdfast.connect_sync(url) as client:
        client.read_lock("k")  # creating the store may outlast a short lease
        yield client
    line.never.write_text("go\n")  # ends the work that a test has left


@contextlib.asynccontextmanager
async def start(
    words: str, script: str, before: str = ""
) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run `holdfast WORDS k bash -c SCRIPT` in the test's session, in a process that has first run the shell line `before`."""
    shell_line = f"{before}\nexec {HOLDFAST} {words} k bash -c {shlex.quote(script)} 2> log"
    process = await asyncio.create_subprocess_exec(
        "bash", "-c", shell_line, stdin=asyncio.subprocess.DEVNULL
    )
    try:
        async with asyncio.timeout(WITHIN_SECONDS):
            yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


def read_log() -> str:
    return Path("log").read_text()


@pytest.mark.parametrize(
    ("name", "script"),
    [
        ("lock", f"timeout 600 sh -c {shlex.quote(WORK)} &"),
        ("once", f"env -i bash -c {shlex.quote(IN_OWN_GROUP)}"),
        pytest.param("elect", IN_OWN_GROUP, marks=pytest.mark.release),
    ],
)
async def test_key_is_held_until_work_in_another_group_has_ended(client, line, name, script):
    async with start(name, script) as command:
        work = await line.said()
        await until(lambda: "leftover processes" in read_log())
        assert work in read_log()
        assert client.is_locked("k")
        line.never.write_text("go\n")
        assert await command.wait() == 0
        assert has_ended(int(work))


async def test_work_in_another_group_is_killed_after_a_force(client, line):
    async with start("lock --grace=0.1", ORPHAN) as command:
        work = int(await line.said())
        client.force_release("k", reason="test", operator="ops")
        assert await command.wait() == 75
        await until(lambda: has_ended(work))


async def test_work_in_another_group_is_killed_when_the_wait_for_it_is_interrupted(line):
    async with start("lock --grace=0.1", IN_OWN_GROUP) as command:
        work = int(await line.said())
        await until(lambda: "leftover processes" in read_log())
        command.terminate()
        assert await command.wait() == 128 + signal.SIGTERM
        assert has_ended(work)


@pytest.mark.parametrize(
    ("number", "options", "script"),
    [
        (signal.SIGKILL, "", ORPHAN),
        (signal.SIGKILL, "", f"exec env -i bash -c {shlex.quote(f'{IN_OWN_GROUP} wait')}"),
        (signal.SIGSTOP, "--ttl=2", f"exec env -i bash -c {shlex.quote(ORPHAN)}"),
    ],
    ids=["killed, with a young orphan", "killed, without variables", "suspended"],
)
async def test_helper_kills_work_in_another_group_and_spares_the_rest_of_the_session(
    line, number, options, script
):
    bystander = await asyncio.create_subprocess_exec(
        "cat", stdin=asyncio.subprocess.PIPE, process_group=0
    )
    try:
        async with start(f"lock --grace=0.1 {options}", script) as command:
            work = int(await line.said())
            command.send_signal(number)
            await until(lambda: has_ended(work))
    finally:
        await bystander.communicate(b"")
    assert bystander.returncode == 0


async def test_children_that_the_command_has_inherited_are_not_awaited(line):
    """As the `tee` of `holdfast ... > >(tee log)`, which ends only after the command."""
    async with start("lock", "true", before=f"exec > >(cat); {IN_OWN_GROUP}") as command:
        earlier = int(await line.said())
        assert await command.wait() == 0
        assert not has_ended(earlier)


@pytest.mark.parametrize("group", [None, 0], ids=["the program's group", "another group"])
async def test_stopped_leftover_is_hung_up_instead_of_keeping_the_key_for_ever(group):
    code = f"""
import os, signal, subprocess
signal.signal(signal.SIGHUP, signal.SIG_DFL)
leftover = subprocess.Popen(["sleep", "120"], process_group={group})
leftover.send_signal(signal.SIGSTOP)
os.waitpid(leftover.pid, os.WUNTRACED)
"""
    words = [sys.executable, "-m", "holdfast", "lock", "k", sys.executable, "-c", code]
    command = await asyncio.create_subprocess_exec(*words, start_new_session=True)  # no terminal
    try:
        assert await asyncio.wait_for(command.wait(), WITHIN_SECONDS) == 0
    finally:
        if command.returncode is None:
            command.kill()
        await command.wait()


async def test_daemon_is_reaped_so_that_the_program_sees_its_end():
    script = "pid=$(setsid -f sh -c 'echo $$'); while kill -0 $pid; do sleep 0.01; done"
    async with start("lock", script) as command:
        assert await command.wait() == 0


async def test_program_of_a_nested_command_gets_no_signal_past_that_command(line):
    """The inner command forwards each signal. Here it ignores SIGHUP, so a SIGHUP could only come from the outer one."""
    code = """
import os, signal
signal.signal(signal.SIGHUP, signal.SIG_DFL)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGHUP, signal.SIGTERM])
print("up", file=open("said", "w"), flush=True)
sender = signal.sigwaitinfo([signal.SIGTERM]).si_pid
print(sender == os.getppid(), signal.SIGHUP in signal.sigpending(), file=open("said", "w"), flush=True)
"""
    inner = f"trap '' HUP; exec {HOLDFAST} lock inner {shlex.join([sys.executable, '-c', code])}"
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)  # pytest may run under nohup
    try:
        async with start("lock", inner) as command:
            assert await line.said() == "up"
            os.kill(command.pid, signal.SIGHUP)
            command.terminate()
            assert await line.said() == "True False"
            assert await command.wait() == 0
    finally:
        signal.signal(signal.SIGHUP, before)
