"""Tests that the pytest ids of conformance tests do not depend on how the tests are selected."""

from __future__ import annotations

import subprocess
import sys

import pytest

STORES = ("memory",)


@pytest.fixture(params=["parameter"])
def second(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.mark.slow
def test_pytest_id_printed_by_a_full_run_can_select_that_test_alone(request, store, second):
    """A test id that pytest prints in a full run must also select that test when it is given on the command line.

    The order of the parameters in an id could differ, because pytest loads this folder's conftest.py at a different time
    in the two cases.
    """
    command = [sys.executable, "-m", "pytest", "--collect-only", "--quiet", request.node.nodeid]
    result = subprocess.run(  # noqa: S603 - our own interpreter
        command,
        cwd=request.config.rootpath,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert f"[{store}-{second}]" in result.stdout
