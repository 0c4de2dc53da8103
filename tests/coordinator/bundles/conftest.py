"""Fixtures that provide the bundle directory which the tests of `holdfast init` share."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from kit.command import run_for_json


@pytest.fixture(scope="session")
def original_bundles(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create read-only bundles for three nodes, given by a host name, an IPv4 address and an IPv6 address."""
    directory = tmp_path_factory.mktemp("it's $here") / "bundles"
    run_for_json("init", "A.example", "192.0.2.2:8000", "2001:db8:0::3", "--directory", directory)
    return directory


@pytest.fixture
def bundles(original_bundles: Path, tmp_path: Path) -> Path:
    """Return a copy of the shared bundles that the test may modify."""
    return shutil.copytree(original_bundles, tmp_path / "bundles")
