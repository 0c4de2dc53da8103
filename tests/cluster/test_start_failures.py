"""Tests that temporary startup failures exit with the retryable code 75, and permanent ones with code 2."""

from __future__ import annotations

import errno
import os
import socket
from typing import TYPE_CHECKING

import pytest

from holdfast_coordinator import server
from holdfast_coordinator.config import INSECURE, load
from holdfast_coordinator.http import HttpListenError
from holdfast_coordinator.local_cluster import find_free_ports
from holdfast_coordinator.process.service_manager import SystemdNotifier
from holdfast_coordinator.raft.storage.disk import OsFile

if TYPE_CHECKING:
    from pathlib import Path

LISTENERS = ("http", "raft", "redis")


@pytest.fixture
def ports() -> dict[str, int]:
    return dict(zip(LISTENERS, find_free_ports(3), strict=True))


async def start_node(directory: Path, ports: dict[str, int], listen: str = "") -> int:
    addresses = ", ".join(f"{name}: '127.0.0.1:{port}'" for name, port in ports.items())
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
