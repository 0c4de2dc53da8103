"""A cluster of real node processes on a `Network`, each with its own configuration file and data directory.

Each node runs the ordinary `holdfast serve`. The harness sets only its addresses, its network namespace and, if the run needs
them, the overrides of `live.node`. The cluster stops every process that it starts.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import sys
from typing import TYPE_CHECKING, Any, BinaryIO

import aiohttp

from holdfast_coordinator import config
from holdfast_coordinator.local_cluster import LocalCluster
from holdfast_jepsen.live.node import NodeOverrides
from holdfast_jepsen.workload.recorder import session_refs

if TYPE_CHECKING:
    from pathlib import Path

    from holdfast_jepsen.live.disks.slow_disk import SlowDisk
    from holdfast_jepsen.live.disks.small_disk import SmallDisk
    from holdfast_jepsen.live.log_collector import LogCollector
    from holdfast_jepsen.live.net.network import Network

HTTP_TIMEOUT = aiohttp.ClientTimeout(total=2.0)
CLUSTER = "jepsen-live"
SECRET = "of a test cluster, and no secret"  # noqa: S105 - the addresses end with the run
SETTINGS = """\
timing: {heartbeat_ms: 100, election_ms_min: 400, election_ms_max: 800}
snapshots: {after_entries: 200, keep_entries: 50, scrub_seconds: 3}
limits: {ttl_ms_min: 100}
"""
"""Node settings for frequent snapshots and scrubs, and for leases as short as the simulator's."""


class LiveCluster(LocalCluster):
    """A cluster of real node processes on a network that can inject faults.

    `overrides` holds the patches, such as a skewed clock, that each node gets at its next start.
    """

    def __init__(
        self, directory: Path, network: Network, *, nodes: int, overrides: NodeOverrides
    ) -> None:
        super().__init__(directory, nodes=nodes)
        self.network = network
        self.overrides = dict.fromkeys(self.names, overrides)
        self.slow_disks: dict[str, SlowDisk] = {}
        """The controls of the nodes that start on a disk that can be slowed."""
        self.small_disks: dict[str, SmallDisk] = {}
        """The disks that can be filled, by node."""
        self.log_collectors: dict[str, LogCollector] = {}
        """The collectors of the nodes that log to a pipe."""
        self._http = {name: network.client_address(name) for name in self.names}
        self.urls = [self.url(name) for name in self.names]
        for name in self.names:
            (directory / f"{name}.yml").write_text(self._config_for(name))

    def _config_for(self, reader: str) -> str:
        addresses = self.network.addresses(reader)
        lines = [f"cluster: {CLUSTER}", "data_dir: ./data", f"secret: {json.dumps(SECRET)}"]
        lines += [f"insecure: {json.dumps(config.INSECURE)}", "nodes:"]  # the network is private
        lines += [
            f"  - {{name: {name}, http: '{http}', raft: '{raft}'}}"
            for name, (http, raft) in addresses.items()
        ]
        return "\n".join([*lines, SETTINGS])

    def build_command(self, name: str) -> tuple[str, ...]:
        """Return the command line that starts a node in its network, on its disk and with its overrides."""
        module = ["holdfast"]
        if self.overrides[name] != NodeOverrides():
            module = ["holdfast_jepsen.live.node", self.overrides[name].to_json()]
        serve = ("serve", "--node", name, "--config", str(self.directory / f"{name}.yml"))
        disk = self.slow_disks[name].launcher if name in self.slow_disks else ()
        prefix = (*die_with_parent_prefix(), *self.network.command_prefix(name), *disk)
        return (*prefix, sys.executable, "-m", *module, *serve)

    def _open_log(self, name: str) -> BinaryIO:
        if name in self.log_collectors:
            return self.log_collectors[name].open_pipe()
        return super()._open_log(name)

    def log(self, name: str) -> str:
        """Return a node's log, including the lines that its collector is about to read."""
        if name in self.log_collectors:
            self.log_collectors[name].copy_output()
        return super().log(name)

    def is_running(self, name: str) -> bool:
        """Return whether the node's process is alive, even if it is paused."""
        process = self._processes.get(name)
        return process is not None and process.returncode is None

    def reap_exited(self, name: str) -> int | None:
        """Return the exit code of a node that exited by itself and forget its process, or return None if it has not exited."""
        process = self._processes.get(name)
        if process is None or process.returncode is None:
            return None
        del self._processes[name]
        return process.returncode

    async def status(self, name: str, **query: str) -> Any:
        """Return the node's response to `GET /v1/cluster`, or None if the request fails."""
        return await self.get(name, "/v1/cluster", **query)

    async def get(self, name: str, path: str, **query: str) -> Any:
        """Send a GET request to the node, and return the JSON body, or None unless the status is 200."""
        return await _request("GET", self.url(name) + path, params=query)

    async def post(self, name: str, path: str, body: dict[str, Any] | None = None) -> bool:
        """Send a POST request to the node, and return whether it responded with status 200."""
        return await _request("POST", self.url(name) + path, json=body) is not None

    async def leader(self) -> str | None:
        """Ask all nodes who leads, and return the answer of the node with the highest term, if that leader is running."""
        statuses = await asyncio.gather(*map(self.status, filter(self.is_running, self.names)))
        known = [each for each in statuses if each is not None and each["leader"] is not None]
        if not known:
            return None
        leader: str = max(known, key=lambda each: each["term"])["leader"]
        return leader if self.is_running(leader) else None


async def _request(method: str, url: str, **options: Any) -> Any:
    try:
        async with aiohttp.request(method, url, timeout=HTTP_TIMEOUT, **options) as response:
            return await response.json(content_type=None) if response.status == 200 else None
    except aiohttp.ClientError, TimeoutError, OSError:
        return None


def die_with_parent_prefix() -> tuple[str, ...]:
    """Return a command prefix that makes Linux kill the command when its parent process dies; it is empty without `setpriv`."""
    return ("setpriv", "--pdeathsig", "KILL") if shutil.which("setpriv") is not None else ()


session_ref = session_refs(CLUSTER.encode() + SECRET.encode())
