"""etcd as a `reconnecting.service.Service`: three nodes with TLS, and etcd's own Go client.

That client keeps a connection to every node, so it opens none when the leader changes. etcd runs without authentication,
which spares it a bcrypt hash for each client.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import shutil
import ssl
import subprocess
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from signal import SIGKILL, SIGTERM, Signals
from typing import Any, Final

import aiohttp
from measuring import FOLDER
from reconnecting.verdict import TTL_SECONDS

from peers import etcd
from peers.processes import POLL_SECONDS, READY_SECONDS_MAX, ServerError

GO_SOURCES: Final = Path("/usr/share/gocode")
"""Where Debian installs the sources of Go libraries. With them, the build needs no network."""
BUILD_SECONDS_MAX: Final = 600.0
"""The first build takes about a minute; Go keeps its results."""
OPENS_PER_SECOND: Final = 240
"""Opening a client, with its three connections, costs about 5 ms of CPU time on both sides together."""
NEW_LEADER: Final = re.compile(r"became leader at term (\d+)")


def find_missing() -> str | None:
    """Return which program or library is missing and how to install it, or None."""
    if shutil.which("go") is None or not (GO_SOURCES / "src/go.etcd.io/etcd/clientv3").is_dir():
        return "etcd's Go client: apt-get install golang-go golang-etcd-server-dev"
    return etcd.Server().missing()


def build_client(directory: Path) -> tuple[Path, str]:
    """Build drivers/etcd_holders.go in `directory`, and return the program and the version of etcd's client."""
    program = directory / "etcd_holders"
    command = ["go", "build", "-o", str(program), str(FOLDER / "drivers" / "etcd_holders.go")]
    environment = {**os.environ, "GO111MODULE": "off", "GOPATH": str(GO_SOURCES)}
    subprocess.run(command, env=environment, check=True, timeout=BUILD_SECONDS_MAX)  # noqa: S603 - a fixed command
    version = subprocess.check_output([program, "version"], text=True, timeout=READY_SECONDS_MAX)  # noqa: S603 - our program
    return program, version.strip()


class Etcd:
    """Three started nodes. See `reconnecting.service.Service`."""

    opens_per_second: float = OPENS_PER_SECOND

    def __init__(self, server: etcd.Server, http: aiohttp.ClientSession, client: Path) -> None:
        self._server, self._http = server, http
        self.ports: Mapping[str, int] = {
            f"n{number}": port for number, port in enumerate(server.address)
        }
        endpoints = list(map(self._url, self.ports))
        self.address = {"endpoints": endpoints, "ca": server.ca, "ttl": TTL_SECONDS}
        self.client_command: Sequence[str] = (str(client),)
        self.client_environment: Mapping[str, str] = {}

    def list_leaders(self) -> list[str]:
        leaders = {
            int(term): node
            for node, port in self.ports.items()
            for term in NEW_LEADER.findall(self._server.read_log(port))
        }
        return [leaders[term] for term in sorted(leaders)]

    def find_pid(self, node: str) -> int | None:
        return self._server.find_pid(self.ports[node])

    def signal(self, node: str, number: Signals) -> None:
        self._server.signal(self.ports[node], number)

    async def step_down(self, leader: str) -> None:
        follower = min(self.ports.keys() - {leader})
        status = await self._post(follower, "status", {})
        await self._post(leader, "transfer-leadership", {"targetID": status["header"]["member_id"]})

    async def restart(self, node: str) -> None:
        self.signal(node, SIGTERM)
        await self._server.start_again(self.ports[node])
        await self.wait_until_healthy(node)

    async def wait_until_healthy(self, node: str) -> None:
        """Wait until a node that listens has a leader, and can read."""
        async with asyncio.timeout(READY_SECONDS_MAX):
            while True:
                async with self._http.get(f"{self._url(node)}/health") as response:
                    if response.ok:
                        return
                await asyncio.sleep(POLL_SECONDS)

    def _url(self, node: str) -> str:
        return f"https://127.0.0.1:{self.ports[node]}"

    async def _post(self, node: str, method: str, body: dict[str, str]) -> Any:
        url = f"{self._url(node)}/v3/maintenance/{method}"
        async with self._http.post(url, json=body) as response:
            text = await response.text()
        if not response.ok:
            raise ServerError(f"{node} refused {method}: {text}")
        return json.loads(text)


@contextlib.asynccontextmanager
async def run_etcd(directory: Path, client: Path) -> AsyncIterator[Etcd]:
    """Run the nodes for the duration of the block. `client` is the program of `build_client`."""
    server = etcd.Server(tls=True, log_level="info")
    try:
        await server.start(directory)
        tls = ssl.create_default_context(cafile=server.ca)
        connector = aiohttp.TCPConnector(ssl=tls, force_close=True)
        timeout = aiohttp.ClientTimeout(READY_SECONDS_MAX)
        async with aiohttp.ClientSession(connector=connector, timeout=timeout) as http:
            service = Etcd(server, http, client)
            for node in service.ports:
                await service.wait_until_healthy(node)
            yield service
    finally:
        await server.stop(SIGKILL)  # a silent node would not react to another signal
