"""A fixture that provides the source of the previous release, taken from this repository's git history.

Only that release may run beside this tree. What earlier releases stored is frozen in tests/fixtures.
"""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Final

import pytest

from kit.archives import unpack
from kit.requirements import cannot_run

ROOT: Final = Path(__file__).parents[2]
PREVIOUS_RELEASE: Final = "0.8.0"
PREVIOUS_COMMIT: Final = "dc8def61"
SOURCE_ROOTS: Final = ("client", "coordinator", "jepsen_like")


@pytest.fixture(scope="session")
def checkout(external_programs: None, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with the `SOURCE_ROOTS` of the previous release. Tests share it, and must not change it."""
    base = tmp_path_factory.mktemp("release")
    archive, source = base / "source.tar", base / PREVIOUS_RELEASE
    command = ["git", "archive", "-o", archive, PREVIOUS_COMMIT, *SOURCE_ROOTS]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, check=False, timeout=60)  # noqa: S603 - a fixed command
    if done.returncode:
        cannot_run("older_releases", f"git lacks {PREVIOUS_RELEASE}: {done.stderr.decode()}")
    unpack(archive, source)
    return source
