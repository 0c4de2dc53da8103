"""A fixture that provides the source of the previous release, taken from this repository's git history.

Only that release may run beside this tree. What earlier releases stored is frozen in tests/fixtures.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
from previous_release import PREVIOUS, MissingRelease

from kit.requirements import cannot_run

if TYPE_CHECKING:
    from pathlib import Path


@pytest.fixture(scope="session")
def checkout(external_programs: None, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with the Python packages of the previous release. Tests share it, and must not change it."""
    try:
        return PREVIOUS.unpack(tmp_path_factory.mktemp(f"release-{PREVIOUS.version}-"))
    except MissingRelease as error:
        cannot_run("older_releases", str(error))
