"""Tests of the child process of `holdfast lock`: its process group, signal forwarding and termination."""

from __future__ import annotations

import asyncio
import math
import os
import signal
import sys
from typing import TYPE_CHECKING, Any

import pytest

from holdfast.cli import exit_codes
from holdfast.cli.run import child, process_group
from holdfast.cli.run.child import SignalRelay, run_child
from holdfast.locks.sessions.lease import Lease
from kit.waiting import has_ended, until

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

pytestmark = pytest.mark.slow

ENDLESS = Lease(ttl=10.0, renewed_at=math.inf, deadline=math.inf)

STUBBORN = """
trap '' TERM
echo $$ > "$SAID"
read nothing < "$NEVER"
"""
"""Ignores SIGTERM and stands still for ever, without using any processor time."""

STAND_STILL = 'read nothing < "$NEVER" & echo up > "$SAID"; wait'
"""Until a signal that is trapped. A `read` of the shell itself misses the signal that comes just before it."""

WITH_GRANDCHILD = """
import os, signal, sys
if os.fork() == 0:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    open(os.environ["SAID"], "w").write(str(os.getpid()))
    signal.pause()
signal.pause()
"""


needs_linux = pytest.mark.skipif(
    sys.platform != "linux", reason="only Linux ends a process with its parent"
)


def no_interruption(number: signal.Signals) -> None:
    pytest.fail(f"{number!r} was not passed on to the command")


async def run(
    command: str | list[str],
    line: Any = None,
    *,
    grace: float = 30.0,
    stopping: Callable[[], None] = lambda: None,
) -> int:
    words = ["/bin/sh", "-c", command] if isinstance(command, str) else command
    environment = line.environment if line is not None else dict(os.environ)
    with SignalRelay(no_interruption) as relay:
        return await run_child(
            words, environment, relay, lease=ENDLESS, grace=grace, stopping=stopping
        )


async def test_child_exit_code_is_returned() -> None:
    assert await run("exit 3") == 3


async def test_child_killed_by_signal_maps_to_128_plus_signal() -> None:
    assert exit_codes.from_child_return_code(await run("kill -9 $$")) == 137


async def test_child_runs_in_own_process_group(line: Any) -> None:
    """`holdfast lock` must start its command in a separate process group.

    It can then signal the command and all of the command's descendants without signalling itself.
    """
    code = 'import os; print(os.getpgrp() == os.getpid(), file=open(os.environ["SAID"], "w"))'
    assert await run([sys.executable, "-c", code], line) == 0
    assert await line.said() == "True"


@pytest.fixture
def hangup() -> Iterator[None]:
    """Restore the default action of SIGHUP during a test, in case pytest was started with `nohup`."""
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    yield
    signal.signal(signal.SIGHUP, before)


@pytest.mark.usefixtures("hangup")
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1])
async def test_signals_are_forwarded_to_child(line: Any, number: signal.Signals) -> None:
    script = f"trap 'kill -KILL $!; exit 42' {number.value}; {STAND_STILL}"
    task = asyncio.ensure_future(run(script, line))
    assert await line.said() == "up"
    os.kill(os.getpid(), number)
    assert await task == 42


async def test_sighup_is_ignored_under_nohup() -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        assert await run("kill -HUP $PPID; kill -HUP $$; exit 3") == 3
    finally:
        signal.signal(signal.SIGHUP, before)


async def test_cancellation_sends_sigterm_and_allows_cleanup(line: Any) -> None:
    told: list[str] = []
    script = f'trap "echo cleaned > $SAID; exit 0" TERM; {STAND_STILL}'
    task = asyncio.ensure_future(run(script, line, stopping=lambda: told.append("stopping")))
    assert await line.said() == "up"
    task.cancel()
    assert await line.said() == "cleaned"
    with pytest.raises(asyncio.CancelledError):
        await task
    assert told == ["stopping"]


async def test_cancellation_kills_child_that_ignores_sigterm(line: Any) -> None:
    """When `holdfast lock` stops its command, it sends SIGTERM, and must follow with SIGKILL after a grace period.

    By then another process may hold the lock, so the command must no longer run.
    """
    task = asyncio.ensure_future(run(STUBBORN, line, grace=0.05))
    pid = int(await line.said())
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)


async def test_cancellation_kills_grandchildren(line: Any) -> None:
    task = asyncio.ensure_future(run([sys.executable, "-c", WITH_GRANDCHILD], line))
    grandchild = int(await line.said())
    assert not has_ended(grandchild)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    await until(lambda: has_ended(grandchild))


async def test_missing_executable_raises_file_not_found() -> None:
    with pytest.raises(FileNotFoundError):
        await run(["/nonexistent/command"])


async def test_signal_relay_restores_handlers_on_exit() -> None:
    with SignalRelay(no_interruption):
        pass
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL


# -- the wrapper itself is killed -----------------------------------------------------------------------------------------

WRAPPER = """
import asyncio, math, os, sys
from holdfast.cli.run.child import SignalRelay, run_child
from holdfast.locks.sessions.lease import Lease

async def main():
    with SignalRelay(lambda number: None) as relay:
        lease = Lease(10.0, math.inf, math.inf)
        command = asyncio.ensure_future(run_child(sys.argv[2:], os.environ, relay, lease=lease, grace=float(sys.argv[1])))
        await asyncio.sleep(0)
        print("started", flush=True)
        await command

asyncio.run(main())
"""
"""As `holdfast lock` runs a command, in a process that can be killed."""


async def killed_wrapper_of(line: Any, grace: float, *command: str) -> asyncio.Task[None]:
    """Start a command under the wrapper, and kill the wrapper as soon as the command reports a process id.

    Return a task that finishes when the reported process has exited.
    """
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", WRAPPER, str(grace), *command),
        env=line.environment,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
    )
    assert process.stdout is not None
    assert await process.stdout.readline() == b"started\n"
    pid = int(await line.said())
    assert not has_ended(pid)
    ended = asyncio.ensure_future(until(lambda: has_ended(pid)))
    process.kill()
    await process.wait()
    return ended


@needs_linux
@pytest.mark.parametrize("grace", [30.0, 0.1])
async def test_child_exits_when_wrapper_is_killed(line: Any, grace: float) -> None:
    """If `holdfast lock` is killed with SIGKILL, the command that it started must stop, even one that ignores SIGTERM.

    Nobody renews the lock any more, so another process may soon get it.
    """
    stubborn = "trap '' TERM; " if grace < 1 else ""
    script = f'{stubborn}echo $$ > "$SAID"; while :; do read nothing < "$NEVER"; done'
    await (await killed_wrapper_of(line, grace, "/bin/sh", "-c", script))


@needs_linux
async def test_grandchildren_exit_when_wrapper_is_killed(line: Any) -> None:
    """If `holdfast lock` is killed, the processes that its command has started must end too.

    Linux's parent-death signal (PR_SET_PDEATHSIG) is not enough for this, because it reaches only the direct child.
    """
    await (await killed_wrapper_of(line, 0.1, sys.executable, "-c", WITH_GRANDCHILD))


async def test_daemon_that_leaves_the_group_is_neither_awaited_nor_stopped(line: Any) -> None:
    code = """
import os, subprocess
daemon = subprocess.Popen(["cat", os.environ["NEVER"]], start_new_session=True)
print(daemon.pid, file=open(os.environ["SAID"], "w"), flush=True)
"""
    assert await run([sys.executable, "-c", code], line, grace=0.1) == 0
    os.kill(int(await line.said()), signal.SIGKILL)  # raises if there is no such process


@pytest.mark.parametrize("has_proc", [True, False])
async def test_background_process_is_awaited(
    line: Any, monkeypatch: pytest.MonkeyPatch, has_proc: bool
) -> None:
    notices: list[str] = []
    monkeypatch.setattr(child, "print_notice", notices.append)
    monkeypatch.setattr(child, "LEFTOVER_NOTICE_SECONDS", 0.02)
    if not has_proc:
        monkeypatch.setattr(process_group, "PROC", line.path / "absent")
    task = asyncio.ensure_future(run('echo $$ > "$SAID"; read go < "$NEVER"; exit 3', line))
    group = int(await line.said())
    # A child of the test, so that nothing depends on how soon the system reaps orphans.
    leftover = await asyncio.create_subprocess_exec(
        "cat", stdin=asyncio.subprocess.PIPE, process_group=group
    )
    line.never.write_text("go\n")
    (notice,) = await until(lambda: notices)
    assert not task.done()
    leftover.kill()
    await leftover.communicate()
    assert await task == 3
    assert f"[{leftover.pid}]" in notice or f"in group {group}" in notice


@pytest.mark.skipif(not hasattr(signal, "sigwaitinfo"), reason="needs the sender of a signal")
async def test_script_that_ends_its_helpers_with_kill_0_is_not_interrupted(line: Any) -> None:
    script = """trap '' TERM; echo up > "$SAID"; read go < "$NEVER"; kill 0"""
    with SignalRelay(no_interruption) as relay:
        task = asyncio.ensure_future(
            run_child(["sh", "-c", script], line.environment, relay, lease=ENDLESS, grace=1)
        )
        assert await line.said() == "up"
        line.never.write_text("go\n")
        assert (await task, relay.stopped_by) == (0, None)


async def test_suspended_child_is_resumed_to_handle_a_stop_signal(line: Any) -> None:
    task = asyncio.ensure_future(run('echo $$ > "$SAID"; read nothing < "$NEVER"', line))
    group = int(await line.said())
    os.killpg(group, signal.SIGSTOP)
    await asyncio.to_thread(os.waitpid, group, os.WUNTRACED)
    os.kill(os.getpid(), signal.SIGTERM)
    assert await task == -signal.SIGTERM


async def test_child_runs_with_a_notice_if_the_helpers_cannot_start(
    line: Any, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "executable", "/nonexistent/python")
    task = asyncio.ensure_future(run('echo up > "$SAID"; read go < "$NEVER"; exit 3', line))
    assert await line.said() == "up"
    line.never.write_text("go\n")
    assert await task == 3
    notices = capsys.readouterr().err
    assert "Ctrl-C may go unnoticed" in notices
    assert "runs on if holdfast is killed" in notices
