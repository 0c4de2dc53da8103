"""Tests of the Redis store with the oldest and newest versions of redis-py that pyproject.toml allows."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from kit.requirements import cannot_run

ROOT = Path(__file__).parents[3]
PROGRAM = Path(__file__).parent / "library_program.py"
INSTALL_SECONDS = 120

pytestmark = [pytest.mark.release, pytest.mark.timeout(240)]


def admitted() -> str:
    """Return the redis-py requirement of the `redis` extra in pyproject.toml."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    (requirement,) = project["optional-dependencies"]["redis"]
    return str(requirement)


def installed(requirement: str, folder: Path) -> str:
    """Install a requirement into `folder` and return its version. Fail the test if pip cannot install it."""
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check", "install", "--quiet"]
    done = subprocess.run(  # noqa: S603 - our own interpreter
        [*pip, "--target", str(folder), requirement],
        capture_output=True, text=True, timeout=INSTALL_SECONDS, check=False,
    )  # fmt: skip
    if done.returncode:
        cannot_run("package-index", f"pip cannot install {requirement}: {done.stderr[-500:]}")
    (metadata,) = folder.glob("redis-*.dist-info")
    return metadata.name.removeprefix("redis-").removesuffix(".dist-info")


@pytest.mark.parametrize("end", ["oldest", "newest"])
@pytest.mark.usefixtures("package_index")
def test_oldest_and_newest_redis_py_work_without_warnings(
    end: str, redis_url: str, tmp_path: Path
) -> None:
    requirement = admitted()
    lowest = re.search(r">=([\d.]+)", requirement)
    assert lowest is not None
    if end == "oldest":
        requirement = f"redis=={lowest[1]}"
    version = installed(requirement, tmp_path)
    port = redis_url.rpartition(":")[2].partition("/")[0]
    done = subprocess.run(  # noqa: S603 - our own program
        [sys.executable, "-W", "error", str(PROGRAM), port, version],
        env={**os.environ, "PYTHONPATH": str(tmp_path)},
        capture_output=True, text=True, timeout=100, check=False,
    )  # fmt: skip
    assert (done.returncode, done.stdout, done.stderr) == (0, "done\n", "")
