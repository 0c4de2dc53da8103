"""Tests that only one of the processes that have inherited a client of an in-memory store can lock through it."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

PROGRAM = Path(__file__).with_name("fork_program.py")


@pytest.mark.parametrize(
    "check",
    [
        "clients",
        "parent_that_locks",
        "daemons",
        "collected_client",
        "celery",
        "django",
        "starlette",
    ],
)
def test_second_process_is_refused_and_a_single_one_locks(check: str) -> None:
    command = [sys.executable, str(PROGRAM), check]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)  # noqa: S603 - our own program
    assert done.returncode == 0, done.stderr
