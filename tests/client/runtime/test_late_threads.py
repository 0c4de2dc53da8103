"""Tests of threads that continue after the main thread has ended, and of the client's replacements for Python's thread pools."""

from __future__ import annotations

import subprocess
import sys
import threading
from pathlib import Path

import pytest

from holdfast.runtime.late_threads import WorkerThreads, connect_with_lookup
from kit.waiting import WITHIN_SECONDS

PROGRAM = Path(__file__).with_name("late_program.py")


def on_server(server: str, before: str) -> object:
    return pytest.param(f"{server}_url", before, marks=pytest.mark.needs(f"{server}_server"))


@pytest.mark.sampled("address", "before")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("address", "before"),
    [
        ("memory://", "nothing"),
        ("sqlite:///{}/locks.db", "nothing"),
        ("sqlite:///{}/locks.db", "calls"),
        on_server("postgres", "import"),
        on_server("postgres", "calls"),
        on_server("mariadb", "import"),
        on_server("redis", "import"),
        pytest.param("cluster_endpoints", "nothing", marks=pytest.mark.needs("node_processes")),
    ],
)
def test_thread_that_outlives_the_main_thread_uses_the_store_without_a_warning(
    request: pytest.FixtureRequest, tmp_path: Path, address: str, before: str
) -> None:
    address = address.format(tmp_path) if ":" in address else request.getfixturevalue(address)
    ran = subprocess.run(  # noqa: S603 - our own program
        [sys.executable, PROGRAM, address.replace("127.0.0.1", "localhost"), before],
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert (ran.returncode, ran.stdout, ran.stderr) == (0, "done\n", "")


def test_import_leaves_the_thread_pools_unloaded_if_eventlet_may_still_patch_them(
    tmp_path: Path,
) -> None:
    (tmp_path / "eventlet.py").touch()
    program = "import holdfast, sys; print('concurrent.futures.thread' in sys.modules)"
    output = subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, text=True)  # noqa: S603 - our own program
    assert output == "False\n"


async def test_connection_that_fails_for_another_reason_is_not_repeated() -> None:
    tries = []

    async def connect() -> None:
        tries.append(1)
        raise RuntimeError("cannot schedule new futures after shutdown")  # the program's own doing

    with pytest.raises(RuntimeError, match="after shutdown"):
        await connect_with_lookup(connect)
    assert len(tries) == 1


def test_worker_threads_run_jobs_at_once_and_have_ended_after_the_block() -> None:
    barrier = threading.Barrier(2, timeout=WITHIN_SECONDS)

    def meet() -> threading.Thread:
        barrier.wait()
        return threading.current_thread()

    with WorkerThreads(2, "test") as pool:
        jobs = [pool.submit(meet) for _ in range(4)]
    threads = {each.result(0) for each in jobs}
    assert [each.is_alive() for each in threads] == [False, False]


def test_worker_thread_is_reused_after_a_job_that_raised() -> None:
    with WorkerThreads(8, "test") as pool:
        first = pool.submit(threading.current_thread).result(WITHIN_SECONDS)
        assert isinstance(pool.submit(sys.exit).exception(WITHIN_SECONDS), SystemExit)
        assert pool.submit(threading.current_thread).result(WITHIN_SECONDS) is first
