"""A cluster of real node processes on a `Network`, each with its own configuration file and data directory.

Each node runs the ordinary `holdfast serve`. The harness sets only its addresses, its network namespace and, if the run needs
them, the overrides of `live.node`. The cluster stops every process that it starts.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import sys
from typing import TYPE_CHECKING, Any

import aiohttp

from holdfast_coordinator import config
from holdfast_coordinator.local_cluster import LocalCluster
from holdfast_jepsen.live.node import NodeOverrides
from holdfast_jepsen.workload.recorder import session_refs

if TYPE_CHECKING:
    from pathlib import Path

    from holdfast_jepsen.live.disks.slow_disk import SlowDisk
    from holdfast_jepsen.live.net.network import Network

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
        self._http = {name: network.client_address(name) for name in self.names}

    def _config_for(self, reader: str) -> str:
        addresses = self.network.addresses(reader)
        lines = [f"cluster: {CLUSTER}", "data_dir: ./data", f"secret: {json.dumps(SECRET)}"]
        lines += [f"insecure: {json.dumps(config.INSECURE)}", "nodes:"]  # the network is private
        lines += [
            f"  - {{name: {name}, http: '{http}', raft: '{raft}'}}"
            for name, (http, raft) in addresses.items()
        ]
        return "\n".join([*lines, SETTINGS])

    async def _spawn(self, name: str, *options: str) -> None:
        path = self.directory / f"{name}.yml"
        path.write_text(self._config_for(name))
        module = ["holdfast"]
        if self.overrides[name] != NodeOverrides():
            module = ["holdfast_jepsen.live.node", self.overrides[name].to_json()]
        command = ("-m", *module, "serve", "--node", name, "--config", str(path), *options)
        with (self.directory / f"{name}.log").open("ab") as output:
            self._processes[name] = await asyncio.create_subprocess_exec(
                *die_with_parent_prefix(),
                *self.network.command_prefix(name),
                *(self.slow_disks[name].launcher if name in self.slow_disks else ()),
                sys.executable,
                *command,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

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

    async def status(
        self, name: str, http: aiohttp.ClientSession, **query: str
    ) -> dict[str, Any] | None:
        """Return the node's response to `GET /v1/cluster`, or None if the request fails."""
        return await self.get(name, http, "/v1/cluster", **query)

    async def get(
        self, name: str, http: aiohttp.ClientSession, path: str, **query: str
    ) -> dict[str, Any] | None:
        """Send a GET request to the node, and return the JSON body, or None unless the status is 200."""
        try:
            async with http.get(self.url(name) + path, params=query) as response:
                body: dict[str, Any] = await response.json(content_type=None)
                return body if response.status == 200 else None
        except (aiohttp.ClientError, TimeoutError, OSError):
            return None

    async def post(
        self, name: str, http: aiohttp.ClientSession, path: str, body: dict[str, Any] | None = None
    ) -> bool:
        """Send a POST request to the node, and return whether it responded with status 200."""
        try:
            async with http.post(self.url(name) + path, json=body) as response:
                return response.status == 200
        except (aiohttp.ClientError, TimeoutError, OSError):
            return False

    async def leader(self, http: aiohttp.ClientSession) -> str | None:
        """Ask all nodes who leads, and return the answer of the node with the highest term, or None if no node knows a leader."""
        statuses = await asyncio.gather(
            *(self.status(name, http) for name in self.names if self.is_running(name))
        )
        known = [each for each in statuses if each is not None and each["leader"] is not None]
        if not known:
            return None
        leader: str = max(known, key=lambda each: each["term"])["leader"]
        return leader


def die_with_parent_prefix() -> tuple[str, ...]:
    """Return a command prefix that makes Linux kill the command when its parent process dies; it is empty without `setpriv`."""
    return ("setpriv", "--pdeathsig", "KILL") if shutil.which("setpriv") is not None else ()


session_ref = session_refs(CLUSTER.encode() + SECRET.encode())
