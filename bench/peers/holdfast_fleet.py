"""Holdfast as a `reconnecting.service.Service`: three nodes with TLS and tokens, and the Python client of the same tree."""

from __future__ import annotations

import contextlib
import json
import ssl
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from signal import SIGKILL, SIGTERM, Signals
from typing import Final

import aiohttp
from measuring import FOLDER

from peers import holdfast_cluster
from peers.processes import READY_SECONDS_MAX, ServerError

OPENS_PER_SECOND: Final = 160
"""Opening a client costs about 8 ms of CPU time, on both sides together."""
CONNECTIONS_PER_PEER_MAX: Final = 20_000
"""As many as a node accepts in all, because the whole fleet has one address here."""


class Holdfast:
    """Three started nodes. See `reconnecting.service.Service`."""

    opens_per_second: float = OPENS_PER_SECOND

    def __init__(self, server: holdfast_cluster.Server, environment: Mapping[str, str]) -> None:
        self._server, self._nodes = server, server.nodes
        self.address = server.address
        self.ports: Mapping[str, int] = {
            node: holdfast_cluster.parse_port(self._nodes.url(node)) for node in self._nodes.names
        }
        self.client_command: Sequence[str] = (
            sys.executable,
            str(FOLDER / "drivers" / "holders.py"),
        )
        self.client_environment = environment

    def list_leaders(self) -> list[str]:
        logs = (self._nodes.log(node).rpartition("\n")[0] for node in self.ports)  # whole lines
        lines = (line for log in logs for line in log.splitlines() if '"leader_elected"' in line)
        leaders = {entry["term"]: entry["leader"] for entry in map(json.loads, lines)}
        return [leaders[term] for term in sorted(leaders)]

    def find_pid(self, node: str) -> int | None:
        return self._nodes.pid(node) if node in self._nodes.running else None

    def signal(self, node: str, number: Signals) -> None:
        self._nodes.signal(node, number)

    async def step_down(self, leader: str) -> None:
        url = f"{self._nodes.url(leader)}/v1/cluster/step-down"
        headers = {"Authorization": f"Bearer {self._server.operator_token}"}
        tls = ssl.create_default_context(cafile=self.address["ca"])
        async with (
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(READY_SECONDS_MAX)) as http,
            http.post(url, json={}, headers=headers, ssl=tls) as response,
        ):
            if not response.ok:
                raise ServerError(f"{leader} did not step down: {await response.text()}")

    async def restart(self, node: str) -> None:
        self._nodes.signal(node, SIGTERM)
        await self._nodes.wait_for_exit(node)
        await self._nodes.start(node)


@contextlib.asynccontextmanager
async def run_holdfast(directory: Path, checkout: Path) -> AsyncIterator[Holdfast]:
    """Run the nodes of a checkout for the duration of the block."""
    environment = holdfast_cluster.select_checkout(checkout)
    server = holdfast_cluster.Server(
        restricted=True,
        tls=True,
        has_operator=True,
        limits={"connections_per_peer_max": CONNECTIONS_PER_PEER_MAX},
        environment=environment | {"HOLDFAST_LOG_FORMAT": "json"},
    )
    try:
        await server.start(directory)
        yield Holdfast(server, environment)
        for node in server.nodes.running:  # an orderly stop would wait for the missing quorum
            with contextlib.suppress(ProcessLookupError):  # the event has killed it
                await server.nodes.kill(node, SIGKILL)
    finally:
        await server.stop()
