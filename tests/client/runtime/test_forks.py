"""Tests that clients survive a fork, with or without Python's fork hooks, and leave the parent's connections intact."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from kit.cluster import ClusterFactory
from kit.forking import run_program

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="the programs inspect /proc"),
]

PROGRAM = Path(__file__).with_name("fork_program.py")


@pytest.fixture(
    params=[
        "memory",
        "sqlite",
        pytest.param("postgres", marks=pytest.mark.needs("postgres_server")),
        pytest.param("redis", marks=pytest.mark.needs("redis_server")),
    ]
)
def address(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    local = {"memory": "memory://", "sqlite": f"sqlite:///{tmp_path}/locks.db"}
    return local.get(request.param) or request.getfixturevalue(f"{request.param}_url")


@pytest.mark.slow
def test_database_backend_clients_work_after_fork_and_parent_keeps_lock_and_connections(
    address: str,
) -> None:
    run_program(PROGRAM, "clients", address)


async def test_forked_cluster_clients_work_and_parent_keeps_lock_and_connections(
    new_cluster: ClusterFactory,
) -> None:
    async with new_cluster(nodes=1) as cluster:
        await asyncio.to_thread(run_program, PROGRAM, "clients", cluster.endpoints)


def test_threads_and_signal_handlers_never_see_half_reset_state_after_fork() -> None:
    run_program(PROGRAM, "noticed_twice")


def test_forked_child_does_not_wait_for_the_parents_pool_threads_or_mutex() -> None:
    run_program(PROGRAM, "shared_helpers")


FORK_IN_C = """
import ctypes, os, sys
from holdfast.runtime import forks
if sys.argv[1] == "pid":
    forks._marker = None
for generation in (1, 2):
    if child := ctypes.PyDLL(None).fork():
        assert forks.count_forks() == generation - 1
        sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    assert forks.count_forks() == forks.count_forks() == generation
print("counted")
"""


@pytest.mark.parametrize("evidence", ["marker", "pid"])
def test_fork_from_c_code_is_detected_with_and_without_kernel_support(evidence: str) -> None:
    """The client must notice a fork that is made from C code, which bypasses Python's fork hooks.

    On Linux it uses a piece of memory that the kernel clears in a child process. Elsewhere it compares process ids.
    """
    command = [sys.executable, "-c", FORK_IN_C, evidence]
    assert subprocess.check_output(command, text=True, timeout=60) == "counted\n"  # noqa: S603 - a constant
