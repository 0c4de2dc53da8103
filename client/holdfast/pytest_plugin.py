"""The pytest plugin that provides the `holdfast_cluster` fixture.

pytest loads this module wherever Holdfast is installed, so the client is imported only when the fixture is used.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from collections.abc import Iterator

    from holdfast.testing.cluster import Cluster


@pytest.fixture
def holdfast_cluster() -> Iterator[Cluster]:
    """Provide an in-memory cluster with a virtual clock and fault injection.

    Yields:
        A `holdfast.testing.Cluster` that is closed after the test.
    """
    from holdfast.testing.cluster import Cluster

    with Cluster() as cluster:
        yield cluster


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    """Clear the cached cluster ids before each test, so that clients accept a new cluster at an address used by an earlier test."""
    if (module := sys.modules.get("holdfast.locks.sessions.known_cluster")) is not None:
        module.get_shared_memory.cache_clear()


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Iterator[None]:
    """Clear the simulated faults, and let the clients' clocks run, while a test's fixtures are torn down.

    Leftover tasks release their locks when their event loop closes. A remaining partition or pause would block them for
    ever, and so would a message that was dropped earlier.
    """
    cluster: Cluster | None = getattr(item, "funcargs", {}).get("holdfast_cluster")
    if cluster is None:
        yield
        return
    with cluster._wind_down():  # noqa: SLF001 - the cluster's interface for its fixture
        yield
