"""Fixtures for a three-process cluster that is shared by one test module and runs on that module's event loop.

The module's tests may kill nodes of the cluster.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import pytest

from holdfast_coordinator.local_cluster import LocalCluster
from kit.cluster import ClusterFactory

if TYPE_CHECKING:
    from collections.abc import Iterator


@pytest.fixture(scope="module")
def runner() -> Iterator[asyncio.Runner]:
    with asyncio.Runner() as runner:
        yield runner


@pytest.fixture(scope="module")
def cluster(runner: asyncio.Runner, new_shared_cluster: ClusterFactory) -> Iterator[LocalCluster]:
    cluster = new_shared_cluster()
    runner.run(cluster.__aenter__())
    yield cluster
    runner.run(cluster.stop())
