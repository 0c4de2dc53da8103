"""Tests of a node's use of the operating system on other platforms, mainly macOS, with simulated system calls."""

from __future__ import annotations

import errno
import fcntl
import os
import resource
import socket
import time
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from holdfast.runtime import boot_clock
from holdfast_coordinator import server
from holdfast_coordinator.config import Address, HttpLimits, NodeConfig
from holdfast_coordinator.process import descriptors
from holdfast_coordinator.process.reachability import find_loopback_hostnames
from holdfast_coordinator.raft import engine
from holdfast_coordinator.raft.storage.disk import OsDisk

if TYPE_CHECKING:
    from collections.abc import Iterator

F_FULLFSYNC = 51
OPEN_MAX = 10_240
"""What macOS takes at the most, although it says that there is no limit."""


@pytest.fixture
def without_boottime(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    import importlib

    monkeypatch.delattr(time, "CLOCK_BOOTTIME", raising=False)
    importlib.reload(boot_clock)
    yield
    monkeypatch.undo()
    importlib.reload(boot_clock)


@pytest.mark.usefixtures("without_boottime")
def test_clock_falls_back_to_monotonic_without_clock_boottime() -> None:
    """On a system without `CLOCK_BOOTTIME`, such as macOS, Holdfast must measure time with the monotonic clock.

    Leases need a clock that keeps running while the machine is suspended, and the monotonic clock of macOS does.
    """
    assert boot_clock.BOOT_CLOCK_ID == time.CLOCK_MONOTONIC
    before = time.monotonic_ns()
    assert before <= boot_clock.boot_ns() <= time.monotonic_ns()
    assert before / 1e9 <= boot_clock.boot_seconds()


def test_engine_and_node_read_one_clock() -> None:
    assert abs(engine.boot_clock() - server.boot_time_ns() / 1e9) < 5.0


@pytest.mark.parametrize("most", [OPEN_MAX, 300_000])
def test_open_file_limit_is_raised_to_a_finite_value_if_the_os_rejects_unlimited(
    monkeypatch: pytest.MonkeyPatch, most: int
) -> None:
    """A node must raise its limit on open files to a finite value if the operating system refuses "unlimited".

    The test simulates macOS, which starts at 256 and reports an unlimited maximum that `setrlimit` does not grant.
    """
    now = [256, resource.RLIM_INFINITY]

    def setrlimit(kind: int, limits: tuple[int, int]) -> None:
        assert kind == resource.RLIMIT_NOFILE
        if not 0 <= limits[0] <= most:
            raise ValueError("not allowed to raise maximum limit")
        now[:] = limits

    monkeypatch.setattr(resource, "getrlimit", lambda _: tuple(now))
    monkeypatch.setattr(resource, "setrlimit", setrlimit)
    taken = descriptors.raise_open_file_limit()
    assert most // 2 <= taken == now[0] <= most
    room = descriptors.cap_connection_limits(HttpLimits(), taken).connections_max
    assert min(HttpLimits().connections_max, taken // 2) <= room
    assert room < taken - descriptors.RESERVED_DESCRIPTORS


def test_descriptors_are_reserved_for_the_files_of_the_store(tmp_path: Path) -> None:
    for generation in ("store-1", "store-2"):
        (tmp_path / generation / "records").mkdir(parents=True)
        for number in range(20):
            (tmp_path / generation / "records" / f"{number}.sst").touch()
    files = descriptors.count_store_files(tmp_path)
    assert descriptors.cap_connection_limits(HttpLimits(), 1_024, files).connections_max == 412
    assert descriptors.cap_connection_limits(HttpLimits(), 1_024, 900).connections_max == 64


def test_low_open_file_limit_caps_connections() -> None:
    assert descriptors.cap_connection_limits(HttpLimits(), 256).connections_max == 128


async def test_hostname_resolving_to_loopback_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node must report that its host name resolves only to a loopback address, which other nodes cannot reach.

    This is common on Debian, whose /etc/hosts maps a machine's own name to 127.0.1.1.
    """
    known = {"n1.example": ["127.0.1.1"], "both.example": ["127.0.1.1", "10.0.0.1"]}

    def getaddrinfo(host: str, port: int, *_: object, **__: object) -> list[tuple[object, ...]]:
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (each, port)) for each in known[host]]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    hidden, seen, local = (Address(host, 1) for host in ("n1.example", "both.example", "localhost"))
    assert await find_loopback_hostnames(NodeConfig("n1", hidden, seen, Path())) == [hidden]
    assert await find_loopback_hostnames(NodeConfig("n1", local, hidden, Path())) == [hidden]


def test_unlimited_open_files_leave_connection_limits_unchanged(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (resource.RLIM_INFINITY,) * 2)
    assert (
        descriptors.cap_connection_limits(HttpLimits(), descriptors.raise_open_file_limit())
        == HttpLimits()
    )


@pytest.mark.parametrize("knows_it", [True, False])
def test_sync_uses_f_fullfsync_and_falls_back_when_unsupported(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, knows_it: bool
) -> None:
    """On macOS, a node must flush files with `F_FULLFSYNC`, which is more durable than `fsync`.

    It must fall back to `fsync` where that call is unsupported, as on some network file systems.
    """
    full, plain = [], []

    def fcntl_(descriptor: int, command: int) -> int:
        if not knows_it:
            raise OSError(errno.ENOTSUP, "not there")
        full.append((os.fstat(descriptor).st_ino, command))
        return 0

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", F_FULLFSYNC, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", fcntl_)
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda descriptor: plain.append(os.fstat(descriptor).st_ino))
    directory = OsDisk().open_directory(tmp_path)
    file = directory.create("journal")
    file.sync()
    directory.sync()
    synced = [(tmp_path / "journal").stat().st_ino, tmp_path.stat().st_ino]
    assert full == ([(each, F_FULLFSYNC) for each in synced] if knows_it else [])
    assert plain == ([] if knows_it else synced)


def test_f_fullfsync_disk_error_raises_without_fallback(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def broken(_: int, __: int) -> int:
        raise OSError(errno.EIO, "broken")

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", F_FULLFSYNC, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", broken)
    with pytest.raises(OSError, match="broken"):
        OsDisk().open_directory(tmp_path).sync()
