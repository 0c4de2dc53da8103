"""Fixtures that construct clusters of real node processes.

No cluster lasts for the whole run, because idle nodes would take CPU time from all later tests. The nodes are forks
(`fork_server.py`), except those of `smoke_cluster`, which start as a user's do.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, BinaryIO

import pytest

from holdfast_coordinator.local_cluster import LocalCluster, LocalClusterError
from kit.fork_server import ForkServer
from kit.requirements import cannot_run

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator, Sequence
    from pathlib import Path

    from holdfast_jepsen.live.log_collector import LogCollector

ClusterFactory = Callable[..., LocalCluster]
"""Takes the options of `LocalCluster`. The cluster runs inside `async with`, or inside `with run_in_background(...)`."""
FORK_SERVERS = 3
"""Forks share their parent's hash seed. Each of three nodes has a parent of its own, so that their sets differ in order."""


class ForkedCluster(LocalCluster):
    """A cluster whose nodes are forks of `servers`, unless the test has changed how an interpreter starts."""

    def __init__(self, servers: Sequence[ForkServer], directory: Path, **options: Any) -> None:
        super().__init__(directory, **options)
        self._servers = servers

    async def _spawn(self, name: str, *options: str) -> None:
        server = self._servers[int(name.removeprefix("n")) % len(self._servers)]
        if not server.fits_environment():
            return await super()._spawn(name, *options)
        arguments = [*self.build_arguments(name, self.config_path), *options]
        arguments[arguments.index("--supervised-by") + 1] = "{parent}"
        process: Any = await server.start(arguments, self.directory / f"{name}.log")
        self._processes[name] = process
        return None


class CollectedCluster(LocalCluster):
    """A cluster of one node that logs to the pipe of `collector`."""

    def __init__(self, collector: LogCollector, directory: Path, **options: Any) -> None:
        super().__init__(directory, nodes=1, **options)
        self._collector = collector

    def _open_log(self, name: str) -> BinaryIO:
        return self._collector.open_pipe()


@pytest.fixture
def new_collected_cluster(node_processes: None, tmp_path: Path) -> ClusterFactory:
    """Return a factory of single nodes in `tmp_path`, whose first argument is the collector of the node's log."""
    return lambda collector, **options: CollectedCluster(collector, tmp_path, **options)


class PrefixedCluster(LocalCluster):
    """A cluster that puts `prefixes[name]` before the command of a node, such as `env` or `ip netns exec`."""

    def __init__(self, directory: Path, **options: Any) -> None:
        super().__init__(directory, **options)
        self.prefixes: dict[str, Sequence[str]] = dict.fromkeys(self.names, ())

    def build_command(self, name: str) -> Sequence[str]:
        return (*self.prefixes[name], *super().build_command(name))


@pytest.fixture
def new_prefixed_cluster(node_processes: None, tmp_path: Path) -> ClusterFactory:
    """Return a factory of clusters in `tmp_path` whose nodes can each have their own environment or namespace."""
    return lambda **options: PrefixedCluster(tmp_path, **options)


@pytest.fixture(scope="session")
def fork_servers(node_processes: None) -> Iterator[Sequence[ForkServer]]:
    """Yield the fork servers from which this pytest worker starts its nodes."""
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(contextlib.closing(ForkServer())) for _ in range(FORK_SERVERS)]


@pytest.fixture
def new_cluster(fork_servers: Sequence[ForkServer], tmp_path: Path) -> Iterator[ClusterFactory]:
    """Return a factory of clusters for one test, in `tmp_path` by default. The test fails if it leaves nodes running."""
    clusters: list[LocalCluster] = []

    def build(directory: Path = tmp_path, **options: Any) -> LocalCluster:
        clusters.append(ForkedCluster(fork_servers, directory, **options))
        return clusters[-1]

    yield build
    running = [name for cluster in clusters for name in cluster.running]
    assert not running, f"nodes {running} are still running; use the cluster in `async with`"


@pytest.fixture(scope="session")
def new_shared_cluster(
    fork_servers: Sequence[ForkServer], tmp_path_factory: pytest.TempPathFactory
) -> ClusterFactory:
    """Return a factory of clusters for fixtures of a wider scope; each cluster gets a new directory."""
    return lambda **options: ForkedCluster(
        fork_servers, tmp_path_factory.mktemp("cluster"), **options
    )


@pytest.fixture(scope="module")
def cluster_endpoints(new_shared_cluster: ClusterFactory) -> Iterator[str]:
    """Yield the URLs of a three-node cluster that a module's tests share. Tests must use their own keys and not stop nodes."""
    cluster = new_shared_cluster()
    with run_in_background(cluster):
        yield cluster.endpoints


@pytest.fixture
async def smoke_cluster(tmp_path: Path) -> AsyncIterator[LocalCluster]:
    """Yield three running nodes with Redis ports.

    This is the only cluster in the fast test tier, so the fixture does not request `node_processes`.
    """
    async with LocalCluster(tmp_path / "cluster", redis=True) as cluster:
        yield cluster


@contextlib.contextmanager
def run_in_background(cluster: LocalCluster) -> Iterator[asyncio.AbstractEventLoop]:
    """Run `cluster` during the block, and yield the event loop in another thread on which its coroutines must run."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, name="cluster")
    thread.start()
    try:
        try:
            asyncio.run_coroutine_threadsafe(cluster.__aenter__(), loop).result()
        except (LocalClusterError, OSError) as error:
            cannot_run("cluster", str(error))
        yield loop
    finally:
        asyncio.run_coroutine_threadsafe(cluster.stop(), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
