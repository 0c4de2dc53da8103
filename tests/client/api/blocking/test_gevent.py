"""Tests of the blocking client under gevent, run in subprocesses because monkey-patching cannot be undone."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

import holdfast

PROGRAM = Path(__file__).with_name("gevent_program.py")
BASICS = ("several_clients", "greenlets_are_separate_holders", "callbacks_run_on_the_main_hub")


def run_python(*arguments: str | Path) -> str:
    """Run Python and return its output, asserting that it succeeded without a traceback."""
    ran = subprocess.run(  # noqa: S603 - our own program
        [sys.executable, *arguments], capture_output=True, text=True, timeout=120, check=False
    )
    assert (ran.returncode, "Traceback" in ran.stderr) == (0, False), ran.stderr
    return ran.stdout


@pytest.mark.parametrize("when", ["first", "after-import", "after-fork"])
def test_client_works_with_any_gevent_patch_order(when: str, cluster_endpoints: str) -> None:
    scenarios = () if when == "first" else (*BASICS, "exit_releases_locks")
    assert run_python(PROGRAM, when, cluster_endpoints, *scenarios) == "done\n"
    with holdfast.connect_sync(cluster_endpoints) as hf:
        assert hf.acquire_lock(f"gevent/{when}/exit")


@pytest.mark.slow
def test_sqlite_store_works_under_gevent(tmp_path: Path) -> None:
    address = f"sqlite:///{tmp_path}/locks.db"
    assert run_python(PROGRAM, "first", address, "several_clients") == "done\n"


@pytest.mark.slow
def test_client_does_not_import_gevent_by_itself() -> None:
    program = (
        "import sys, holdfast\n"
        "with holdfast.connect_sync('memory://') as hf, hf.lock('k'):\n"
        "    print([name for name in sys.modules if 'gevent' in name])"
    )
    assert run_python("-c", program) == "[]\n"
