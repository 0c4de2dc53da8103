"""Fixtures and marks that declare what a test needs besides Python, so that this is known at collection time.

A test depends on a root fixture of `REQUIREMENTS`, directly or through other fixtures. A parameter that leads to one
through `request.getfixturevalue` carries the mark `needs("<root fixture>")` instead.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final, NoReturn

import pytest

if TYPE_CHECKING:
    from collections.abc import Iterator

REQUIREMENTS: Final = {
    "node_processes": "real node processes on loopback",
    "postgres_server": "PostgreSQL",
    "mysql_server": "MySQL",
    "mariadb_server": "MariaDB",
    "redis_server": "redis-server",
    "valkey_server": "valkey-server",
    "external_programs": "another program that is not Python, such as a broker, browser or proxy",
    "package_index": "a package index to install from",
    "root_privileges": "root, for mounts and namespaces",
}
"""The root fixtures, and what each stands for."""

ACCEPTED: Final = "HOLDFAST_TEST_WITHOUT"
"""Names of servers, separated by commas, that may be missing: `HOLDFAST_TEST_WITHOUT=redis,postgres make test-all`."""


def find_requirements(item: pytest.Item) -> set[str]:
    """Return the names in `REQUIREMENTS` that a collected test declares through its fixtures or `needs` marks."""
    marked = {name for mark in item.iter_markers("needs") for name in mark.args}
    if unknown := marked - REQUIREMENTS.keys():
        raise pytest.UsageError(
            f"{item.nodeid} needs {sorted(unknown)}; choose from {sorted(REQUIREMENTS)}"
        )
    return marked | (REQUIREMENTS.keys() & getattr(item, "fixturenames", ()))


def cannot_run(server: str, why: str) -> NoReturn:
    """Fail the test because `server` is missing, or skip it if `HOLDFAST_TEST_WITHOUT` accepts that."""
    sentence = f"no {server} server could be brought: {why}"
    if server in os.environ.get(ACCEPTED, "").split(","):
        pytest.skip(f"{sentence} ({ACCEPTED} accepts that)")
    pytest.fail(f"{sentence}. To go without it, set {ACCEPTED}={server}", pytrace=False)


@pytest.fixture(autouse=True)
def check_requirements(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fail a test that used a fixture of `REQUIREMENTS` without declaring it at collection time."""
    declared = find_requirements(request.node)
    yield
    hidden = (REQUIREMENTS.keys() & request.fixturenames) - declared
    assert not hidden, f"the test used {sorted(hidden)}; add pytest.mark.needs to its parameter"


@pytest.fixture(scope="session")
def node_processes() -> None:
    """Declare that the test starts real nodes, itself or through a command."""


@pytest.fixture(scope="session")
def external_programs() -> None:
    """Declare that the test runs a program that is not Python."""


@pytest.fixture(scope="session")
def package_index() -> None:
    """Declare that the test installs packages."""


@pytest.fixture(scope="session")
def root_privileges() -> None:
    """Declare that the test mounts file systems or creates namespaces."""
