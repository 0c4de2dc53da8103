"""Tests of the client on a system without POSIX calls, such as Windows: what works, and how the rest is refused."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import aiohttp
import pytest

from holdfast.runtime import extras
from holdfast.stores.connection import connect_errors

PROGRAM = Path(__file__).with_name("windows_program.py")
ENVIRONMENT = {
    "PYTHONPATH": str(PROGRAM.parents[2]),
    "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    "PYTEST_ADDOPTS": "",
}
USERS_TEST = """
import holdfast

def test_expired_lock_is_granted_again(holdfast_cluster):
    one, other = holdfast_cluster.connect_sync(), holdfast_cluster.connect_sync()
    assert one.acquire_lock("k")
    assert not other.acquire_lock("k")
    holdfast_cluster.expire(one.grant_of("k"))
    assert other.acquire_lock("k")
"""


def run_without_posix(
    *arguments: object, cwd: Path | None = None
) -> subprocess.CompletedProcess[str]:
    return subprocess.run(  # noqa: S603 - our own script
        [sys.executable, PROGRAM, *arguments],
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
        cwd=cwd,
        env=os.environ | ENVIRONMENT,
    )


@pytest.mark.slow
def test_memory_store_and_ctrl_c_during_a_wait_work_without_posix_calls():
    run = run_without_posix("use_memory")
    assert (run.returncode, run.stderr) == (0, "")


def test_cluster_works_on_streams_and_http_without_posix_calls(cluster_endpoints):
    run = run_without_posix("use_cluster", cluster_endpoints)
    assert (run.returncode, run.stderr) == (0, "")


def test_postgres_store_ledger_and_guard_work_without_posix_calls(postgres_url):
    run = run_without_posix("use_postgres", postgres_url)
    assert (run.returncode, run.stderr) == (0, "")


def test_redis_store_works_without_posix_calls(redis_url):
    run = run_without_posix("use_clients", redis_url)
    assert (run.returncode, run.stderr) == (0, "")


@pytest.mark.slow
def test_pytest_plugin_provides_its_cluster_without_posix_calls(tmp_path):
    (tmp_path / "test_user.py").write_text(USERS_TEST)
    run = run_without_posix("run_module", "pytest", "-p", "holdfast", cwd=tmp_path)
    assert "1 passed" in run.stdout, run.stdout + run.stderr


@pytest.mark.slow
def test_libraries_work_and_files_and_server_are_refused_without_posix_calls(tmp_path):
    run = run_without_posix("use_libraries", tmp_path)
    assert run.returncode == 0, run.stderr
    refusals = [line.split(" needs Linux or macOS ") for line in run.stdout.splitlines()]
    assert [refused for refused, _ in refusals] == [
        "Unsuitable: sqlite:///locks.db",
        "Unsuitable: sqlite:///locks.db",
        "Unsuitable: memory:///counter",
        "Unsuitable: unix:///redis.sock",
        f"Unsuitable: the SQLite file {tmp_path / 'ledger.db'}",
        "ImportError: the Holdfast server",
    ]
    assert all("postgresql://" in remedy for _, remedy in refusals[:-1])
    assert not list(tmp_path.iterdir())


def test_install_advice_has_double_quotes_without_posix_calls(monkeypatch):
    monkeypatch.setattr(extras, "HAS_POSIX", False)
    assert extras.install_command("redis") == 'pip install "holdfast-locks[redis]"'


def test_command_is_refused_without_posix_calls():
    run = run_without_posix("run_module", "holdfast", "status")
    assert run.returncode == 2
    assert run.stderr.startswith("holdfast: the command needs Linux or macOS")


@pytest.mark.parametrize(
    ("cause", "text", "is_lasting"),
    [
        (
            ConnectionRefusedError(errno.EINVAL, "The remote computer refused"),
            "Connection refused",
            True,
        ),
        (
            OSError(errno.EINVAL, "The network cannot be reached"),
            "The network cannot be reached",
            False,
        ),
    ],
)
def test_connect_error_of_windows_is_not_described_by_its_errno(
    monkeypatch, cause, text, is_lasting
):
    """On Windows, the client must not use a connection error's errno to describe the error.

    asyncio on Windows reports most connection errors with the errno for "Invalid argument", whatever their cause.
    """
    monkeypatch.setattr(connect_errors, "HAS_POSIX", False)
    error = aiohttp.ClientConnectorError(Mock(), cause)
    failure = connect_errors.classify_connect_error("http://node:7601", error)
    assert text in str(failure)
    assert failure.is_lasting is is_lasting
