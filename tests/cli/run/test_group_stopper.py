"""Tests that the program of `holdfast lock`, `elect` and `once` is dead when its lease can end, and runs on while it is renewed."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
from typing import TYPE_CHECKING

import pytest

import holdfast
from holdfast.cli.run.child import SignalRelay, run_child
from holdfast.locks.sessions.lease import Lease
from holdfast.runtime.boot_clock import boot_seconds
from kit.command import run
from kit.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

pytestmark = pytest.mark.slow

HOLDFAST = (sys.executable, "-m", "holdfast")
STUBBORN = """
import os, signal, sys
said = os.open(sys.argv[1], os.O_WRONLY)
signal.pthread_sigmask(signal.SIG_BLOCK, signals := [signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2])
if os.fork():
    os.wait()
    sys.exit(0)
os.write(said, str(os.getpid()).encode())
while (number := signal.sigwait(signals)) != signal.SIGUSR1:
    os.write(said, b"term" if number == signal.SIGTERM else b"usr2")
"""
"""Its child reports its process id and each SIGTERM or SIGUSR2, and works on. After a SIGUSR1 for the child, both exit with 0."""
LATE_SECONDS = 1.0
"""How late a loaded machine may deliver a signal. The grace periods of these tests are much longer."""


def stubborn(line) -> list[str]:
    return [sys.executable, "-IS", "-c", STUBBORN, str(line.path)]


async def wait_for_death(pid: int) -> None:
    async def is_dead() -> bool:
        ps = await asyncio.create_subprocess_exec(
            "ps", "-o", "stat=", "-p", str(pid), stdout=asyncio.subprocess.PIPE
        )
        return (await ps.communicate())[0].strip()[:1] in (b"", b"Z")

    await until(is_dead)


async def run_stubborn(line, lease: Lease, grace: float, stopping: Callable[[], None]) -> int:
    with SignalRelay(lambda number: None) as relay:
        return await run_child(
            stubborn(line), os.environ, relay, lease=lease, grace=grace, stopping=stopping
        )


@contextlib.asynccontextmanager
async def start_holdfast(*words: str) -> AsyncIterator[asyncio.subprocess.Process]:
    process = await asyncio.create_subprocess_exec(
        *HOLDFAST, *words, stdin=asyncio.subprocess.DEVNULL
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def wait_until_watched(command: asyncio.subprocess.Process, line) -> None:
    """Wait until `command` forwards a signal, which shows that it has told its group stopper of the program."""
    command.send_signal(signal.SIGUSR2)
    assert await line.said() == "usr2"


@pytest.fixture
def sqlite(tmp_path, monkeypatch) -> str:
    url = f"sqlite:///{tmp_path}/locks.db"
    monkeypatch.setenv("HOLDFAST_ENDPOINTS", url)
    assert run("lock", "k", "true").exit_code == 0  # creating the store may outlast a short lease
    return url


@pytest.fixture
def cluster(cluster_endpoints, monkeypatch) -> str:
    monkeypatch.setenv("HOLDFAST_ENDPOINTS", cluster_endpoints)
    return cluster_endpoints


@pytest.mark.parametrize(("ttl", "grace"), [(1.5, 30.0), (90.0, 0.5)])
async def test_sigterm_precedes_the_deadline_by_the_grace_period_or_a_third_of_the_ttl(
    line, ttl, grace
):
    lease, stopped = Lease(ttl, 0.0, boot_seconds() + 600), asyncio.Event()
    task = asyncio.ensure_future(run_stubborn(line, lease, grace, stopped.set))
    worker = int(await line.said())
    lease.deadline = boot_seconds() + 0.8
    assert await line.said() == "term"
    assert boot_seconds() >= lease.deadline - 0.5
    assert await task == -signal.SIGKILL
    assert lease.deadline <= boot_seconds() < lease.deadline + LATE_SECONDS
    assert stopped.is_set()
    await wait_for_death(worker)


async def test_renewal_after_sigterm_extends_the_time_to_the_full_grace_period(line):
    lease, stopped = Lease(2.4, 0.0, boot_seconds() + 600), asyncio.Event()
    task = asyncio.ensure_future(run_stubborn(line, lease, 1.2, stopped.set))
    await line.said()
    at_risk = boot_seconds()
    lease.deadline = at_risk + 0.8
    assert await line.said() == "term"
    lease.deadline += 600
    assert await task == -signal.SIGKILL
    assert boot_seconds() >= at_risk + 1.2
    assert stopped.is_set()


async def test_program_is_killed_at_the_deadline_without_the_helper(line, monkeypatch):
    lease, stopped, words = Lease(1.0, 0.0, boot_seconds() + 600), asyncio.Event(), stubborn(line)
    monkeypatch.setattr(sys, "executable", "/nonexistent/python")
    with SignalRelay(lambda number: None) as relay:
        task = asyncio.ensure_future(
            run_child(words, os.environ, relay, lease=lease, grace=600, stopping=stopped.set)
        )
        await line.said()
        lease.deadline = boot_seconds()
        assert (await task, stopped.is_set()) == (-signal.SIGKILL, True)


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
async def test_program_of_a_killed_or_suspended_command_dies_with_the_lease(sqlite, line, number):
    async with start_holdfast("elect", "--ttl=2", "--grace=600", "k", *stubborn(line)) as command:
        worker = int(await line.said())
        await wait_until_watched(command, line)
        command.send_signal(number)
        lease_end = boot_seconds() + 2
        assert await line.said() == "term"
        await wait_for_death(worker)
        assert boot_seconds() < lease_end + LATE_SECONDS
        if number == signal.SIGSTOP:
            command.send_signal(signal.SIGCONT)
        assert await command.wait() == (75 if number == signal.SIGSTOP else -signal.SIGKILL)


@pytest.mark.parametrize("words", [("lock", "--on-unclean=refuse"), ("once",)])
async def test_stopped_run_is_lost_although_renewals_resume_and_the_program_exits_0(
    cluster, line, words
):
    key = f"stopper/{words[0]}"

    async def read_remaining() -> float:
        return max((each.remaining for each in (await client.read_lock(key)).holders), default=9)

    async with (
        holdfast.connect(cluster) as client,
        start_holdfast(*words, "--ttl=2", key, *stubborn(line)) as command,
    ):
        worker = int(await line.said())
        await wait_until_watched(command, line)
        command.send_signal(signal.SIGSTOP)
        assert await line.said() == "term"
        command.send_signal(signal.SIGCONT)
        await until(read_remaining, lambda seconds: seconds > 1)
        with contextlib.suppress(ProcessLookupError):  # on a loaded machine, the renewal was late
            os.kill(worker, signal.SIGUSR1)
        assert await command.wait() == 75
        with pytest.raises(holdfast.InDoubt):
            await client.lock(key, wait=30).acquire()


async def test_program_of_a_nested_command_gets_no_second_grace_period(sqlite, line):
    async with start_holdfast("lock", "--ttl=600", "--grace=600", "k", *stubborn(line)) as inner:
        worker = int(await line.said())
        inner.terminate()
        assert await line.said() == "term"
        inner.kill()
        await wait_for_death(worker)
        assert await inner.wait() == -signal.SIGKILL


@pytest.mark.parametrize(
    ("number", "depth", "between"),
    [
        (signal.SIGSTOP, 1, ()),
        (signal.SIGKILL, 2, ("env", "-u", "HOLDFAST_DEADLINE")),
        pytest.param(signal.SIGSTOP, 3, ("sh", "-c", '"$@"; :', "-"), marks=pytest.mark.release),
    ],
)
async def test_nested_program_dies_with_an_outer_lease_without_grace(
    sqlite, line, number, depth, between
):
    words = stubborn(line)
    for level in range(depth):
        words = [*between, *HOLDFAST, "lock", "--ttl=600", "--grace=600", f"k{level}", *words]
    async with start_holdfast("lock", "--ttl=3", "--grace=0", "k", *words) as outer:
        worker = int(await line.said())
        outer.send_signal(number)
        lease_end = boot_seconds() + 3
        await wait_for_death(worker)
        assert boot_seconds() < lease_end + LATE_SECONDS


async def test_program_that_kills_the_command_at_once_is_stopped(sqlite, line):
    script = f"trap '' TERM; kill -KILL $PPID; echo $$ > {line.path}; read _ < {line.never}"
    async with start_holdfast("lock", "--grace=0.5", "k", "sh", "-c", script) as command:
        await wait_for_death(int(await line.said()))
        assert await command.wait() == -signal.SIGKILL


async def test_program_does_not_start_after_the_deadline(tmp_path):
    lease = Lease(10.0, 0.0, boot_seconds())
    with SignalRelay(lambda number: None) as relay:
        status = await run_child(
            ["touch", str(tmp_path / "ran")], os.environ, relay, lease=lease, grace=1
        )
    assert (status, (tmp_path / "ran").exists()) == (-signal.SIGKILL, False)


def test_nested_semaphore_inherits_the_idempotency_key_but_no_fence(cluster, monkeypatch):
    monkeypatch.setenv("HOLDFAST_FENCE", "99")
    monkeypatch.setenv("HOLDFAST_IDEMPOTENCY_KEY", "outer")
    script = 'test "${HOLDFAST_FENCE-unset} $HOLDFAST_IDEMPOTENCY_KEY" = "unset outer"'
    assert run("lock", "--holders=2", "stopper/nested", "sh", "-c", script).exit_code == 0
