"""Tests that temporary startup failures exit with the retryable code 75, and permanent ones with code 2."""

from __future__ import annotations

import errno
import math
import os
import shutil
import socket
from typing import TYPE_CHECKING

import pytest
import structlog.testing

from holdfast_coordinator import server
from holdfast_coordinator.config import INSECURE, load
from holdfast_coordinator.config.listening import is_address_absent
from holdfast_coordinator.http import HttpListenError
from holdfast_coordinator.local_cluster import find_free_ports
from holdfast_coordinator.process.service_manager import SystemdNotifier
from holdfast_coordinator.raft.storage.disk import OsDirectory, OsDisk, OsFile

if TYPE_CHECKING:
    from pathlib import Path

LISTENERS = ("http", "raft", "redis")
CHANGES_OF_A_DISK = (
    (OsDisk, "open_directory"),
    *((OsDirectory, name) for name in ("lock", "create", "rename", "sync")),
    *((OsFile, name) for name in ("write", "preallocate", "sync")),
)
"""The calls that can need room."""
CHANGES_OF_A_START_MAX = 200
"""Several times as many as a first start makes."""


@pytest.fixture
def ports() -> dict[str, int]:
    return dict(zip(LISTENERS, find_free_ports(3), strict=True))


async def start_node(
    directory: Path, ports: dict[str, int], listen: str = "", host: str = "127.0.0.1"
) -> int:
    addresses = ", ".join(f"{name}: '{host}:{port}'" for name, port in ports.items())
    path = directory / "cluster.yml"
    nodes = f"nodes:\n  - {{name: n1, {addresses}}}\n"
    path.write_text(f"cluster: c\ndata_dir: data\ninsecure: {INSECURE}\n{nodes}")
    config = load(path, {"HOLDFAST_LISTEN": listen})
    return await server._serve(config, "n1", SystemdNotifier(None), {}, bootstrap=True)


@pytest.mark.parametrize("listener", LISTENERS)
async def test_port_in_use_exits_with_retryable_code_75(tmp_path, ports, listener, capsys):
    with socket.create_server(("127.0.0.1", ports[listener])):
        assert await start_node(tmp_path, ports) == 75
    error = capsys.readouterr().err
    assert f"127.0.0.1:{ports[listener]}" in error
    assert "stop the program that uses the port" in error


@pytest.mark.parametrize("listener", LISTENERS)
async def test_address_of_another_machine_is_not_blamed_on_a_program(
    tmp_path, ports, listener, capsys
):
    assert await start_node(tmp_path, ports, f"{listener}=192.0.2.1:7601") == 75
    error = capsys.readouterr().err
    assert "192.0.2.1:7601" in error
    assert "HOLDFAST_LISTEN=0.0.0.0" in error
    assert "stop the program" not in error


async def test_node_that_lacks_its_ipv6_address_advises_the_ipv6_wildcard(tmp_path, ports, capsys):
    listen = "raft=192.0.2.1:7701"  # a failure that needs no IPv6 on this machine
    assert await start_node(tmp_path, ports, listen, host="[2001:db8::1]") == 75
    assert "HOLDFAST_LISTEN=:: in" in capsys.readouterr().err


async def test_node_logs_a_wildcard_of_the_wrong_family(tmp_path, ports):
    (tmp_path / "data").touch()  # ends the start before any port is opened
    with structlog.testing.capture_logs() as lines:
        await start_node(tmp_path, ports, "::")
    (line,) = [each for each in lines if each["event"] == "wrong_address_family"]
    assert "Listen on 0.0.0.0 instead" in line["reason"]


def test_failed_read_of_the_record_store_is_not_taken_for_an_absent_address():
    assert not is_address_absent(OSError("records cannot be read: Permission denied"))
    assert is_address_absent(OSError("could not bind on any address out of [('192.0.2.1', 1)]"))


@pytest.mark.parametrize(
    "name", ["identity.json", "boot", "peers", "vote", "journal", "limits", "runs"]
)
async def test_read_error_exits_with_retryable_code_75(tmp_path, ports, name, monkeypatch, capsys):
    with socket.create_server(("127.0.0.1", ports["raft"])):
        await start_node(tmp_path, ports)  # writes the files
    read = OsFile.read

    def read_or_fail(file, offset, length):
        if file.name.startswith(name):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return read(file, offset, length)

    monkeypatch.setattr(OsFile, "read", read_or_fail)
    assert await start_node(tmp_path, ports) == 75
    assert os.strerror(errno.EIO) in capsys.readouterr().err


class FillingDisk:
    """Lets a number of changes of the data directory succeed, and fails all later ones with the error `number`."""

    def __init__(self, monkeypatch, number):
        self.changes_left = math.inf
        self._number = number
        for owner, name in CHANGES_OF_A_DISK:
            monkeypatch.setattr(owner, name, self._limit(getattr(owner, name)))

    def _limit(self, change):
        def change_or_fail(*arguments):
            self.changes_left -= 1
            if self.changes_left < 0:
                raise OSError(self._number, os.strerror(self._number))
            return change(*arguments)

        return change_or_fail


@pytest.mark.sampled("number", "is_first_start")
@pytest.mark.slow
@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT], ids=errno.errorcode.get)
@pytest.mark.parametrize("is_first_start", [True, False])
async def test_disk_that_fills_at_any_write_of_a_start_exits_75_and_the_next_start_succeeds(
    tmp_path, ports, number, is_first_start, monkeypatch, capsys
):
    """The HTTP port is taken, so a start that has made all its writes ends there."""
    disk = FillingDisk(monkeypatch, number)

    async def start(changes_left):
        disk.changes_left = changes_left
        assert await start_node(tmp_path, ports) == 75
        return capsys.readouterr().err

    with socket.create_server(("127.0.0.1", ports["http"])):
        await start(math.inf)
        for changes in range(CHANGES_OF_A_START_MAX):
            if is_first_start:
                shutil.rmtree(tmp_path / "data")
            if "cannot listen for HTTP" in (error := await start(changes)):
                break
            assert os.strerror(number) in error
            assert "cannot listen for HTTP" in await start(math.inf)
    assert 0 < changes < CHANGES_OF_A_START_MAX - 1


async def test_unusable_data_directory_exits_with_permanent_code_2(tmp_path, ports):
    (tmp_path / "data").touch()
    assert await start_node(tmp_path, ports) == 2


@pytest.mark.parametrize(
    ("cause", "code"),
    [
        (OSError(errno.EADDRNOTAVAIL, "Cannot assign requested address"), 75),
        (OSError("could not bind on any address"), 75),
        (socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution"), 75),
        (socket.gaierror(socket.EAI_NONAME, "Name or service not known"), 75),
        (OSError(errno.EACCES, "Permission denied"), 2),
        (OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol"), 2),
    ],
    ids=str,
)
def test_only_transient_bind_failures_get_retryable_exit_code(cause, code):
    failure = HttpListenError()
    failure.__cause__ = cause
    assert server.choose_start_exit_code(failure) == code
