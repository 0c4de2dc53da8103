"""A fixture that provides the source of earlier releases, taken from this repository's git history."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import TYPE_CHECKING, Final

import pytest

from kit.archives import unpack
from kit.requirements import cannot_run

if TYPE_CHECKING:
    from collections.abc import Callable

ROOT: Final = Path(__file__).parents[2]
COMMITS: Final = {
    "0.1.0": "cc0b7a0",
    "0.2.0": "ef995336",
    "0.3.0": "24f6d67d",
    "0.4.0": "e8cafdca",
    "0.5.0": "583f07c9",
    "0.6.0": "778f2507",
    "0.7.0": "220c3d5d",
}
SOURCE_ROOTS: Final = ("client", "coordinator", "jepsen_like")


@pytest.fixture(scope="module")
def checkout(
    external_programs: None, tmp_path_factory: pytest.TempPathFactory
) -> Callable[[str], Path]:
    """Return a function that unpacks the source of a release, once."""
    base = tmp_path_factory.mktemp("releases")

    def unpack_release(release: str) -> Path:
        archive = base / f"{release}.tar"
        if not archive.exists():
            command = ["git", "archive", "-o", archive, COMMITS[release], *SOURCE_ROOTS]
            done = subprocess.run(command, cwd=ROOT, capture_output=True, check=False, timeout=60)  # noqa: S603 - a fixed command
            if done.returncode:
                cannot_run("older_releases", f"git lacks {release}: {done.stderr.decode()}")
            unpack(archive, base / release)
        return base / release

    return unpack_release
