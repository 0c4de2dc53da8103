"""Tests that the forked snapshot subprocess keeps nothing of its node, and is ended if it hangs."""

import asyncio
import contextlib
import gc
import os
import signal
import socket
import sys
import threading
from pathlib import Path

import pytest

from holdfast_coordinator.raft.errors import SnapshotError
from holdfast_coordinator.raft.snapshot import forking
from holdfast_coordinator.raft.storage.disk import OsDirectory
from kit.waiting import until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the tests read /proc")

PRINT_CAPTURE = ("sh", "-c", "cat <&3")


def list_descriptors(pid="self"):
    return sorted(each.name for each in Path(f"/proc/{pid}/fd").iterdir())


def test_program_receives_the_state_as_of_the_fork_and_the_parent_is_unchanged():
    gc.collect()
    state, before = [b"old"], list_descriptors()
    process = forking.ForkedProcess(PRINT_CAPTURE, lambda: b"%s %d" % (state[0], gc.isenabled()))
    state[0] = b"new"
    assert (process.communicate(b"\n"), process.returncode) == (b"old 0", 0)
    assert set(list_descriptors()) <= set(before)
    assert (gc.isenabled(), signal.pthread_sigmask(signal.SIG_BLOCK, ())) == (True, set())


def test_error_while_encoding_is_the_output():
    process = forking.ForkedProcess(PRINT_CAPTURE, lambda: bytes(1 << 62))
    assert (process.communicate(b"\n"), process.returncode) == (
        b"sh was not started: MemoryError()",
        1,
    )


async def test_d23_encoding_child_keeps_no_socket_or_directory_lock(tmp_path):
    ours, peer = socket.socketpair()
    with ours, contextlib.closing(OsDirectory(tmp_path)) as directory:
        directory.lock("lock", "first")
        process = forking.ForkedProcess(PRINT_CAPTURE, signal.pause)
    try:
        await until(lambda: list_descriptors(process.pid) == list("0123"))
        with peer, contextlib.closing(directory):
            peer.settimeout(30)
            assert peer.recv(1) == b""
            directory.lock("lock", "second")
    finally:
        process.kill()
        process.communicate(b"")


async def test_signal_ends_the_child_and_does_not_reach_the_parents_loop():
    loop, received = asyncio.get_running_loop(), []
    loop.add_signal_handler(signal.SIGUSR1, received.append, "signal")
    try:
        process = forking.ForkedProcess(PRINT_CAPTURE, signal.pause)
        os.kill(process.pid, signal.SIGUSR1)
        await asyncio.to_thread(process.communicate, b"")
    finally:
        loop.remove_signal_handler(signal.SIGUSR1)
    assert (process.returncode, received) == (-signal.SIGUSR1, [])


def test_d23_child_that_waits_for_a_lock_of_another_thread_is_killed(monkeypatch):
    monkeypatch.setattr(forking, "IDLE_SECONDS_MAX", 0.1)
    monkeypatch.setattr(forking, "POLL_SECONDS_MAX", 0.01)
    with (lock := threading.Lock()):
        process = forking.ForkedProcess(PRINT_CAPTURE, lock.acquire)
    with pytest.raises(SnapshotError, match="made no progress"):
        process.communicate(b"")
    assert process.returncode == -signal.SIGKILL


@pytest.mark.slow
def test_silent_child_that_computes_outlasts_the_deadline(monkeypatch):
    monkeypatch.setattr(forking, "IDLE_SECONDS_MAX", 1.0)
    monkeypatch.setattr(forking, "POLL_SECONDS_MAX", 0.05)

    def compute():
        while sum(os.times()[:2]) < 1.3:
            pass
        return b"done"

    assert forking.ForkedProcess(PRINT_CAPTURE, compute).communicate(b"") == b"done"
