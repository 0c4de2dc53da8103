"""Three nodes of Holdfast, started with `holdfast serve`, with default or production settings."""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import secrets
import ssl
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import aiohttp

import holdfast
from peers.delays import SLOW_SYNC_COMMAND
from peers.processes import Processes, find_free_ports

NAMES: Final = ("n1", "n2", "n3")


@dataclass
class Server:
    """A cluster, as a `peers.Server`.

    Attributes:
        restricted: Whether clients need a token with rights to two prefixes, and their keys count against a quota.
        tls: Whether clients and nodes connect with TLS.
        delayed: Whether the network and the disks have the delays of `peers.delays`.
        backup: A backup to restore before the start.
        environment: Additional variables for the nodes, such as the `PYTHONPATH` of another checkout.
    """

    restricted: bool = False
    tls: bool = False
    delayed: bool = False
    backup: Path | None = None
    environment: Mapping[str, str] = field(default_factory=dict)

    title = "Holdfast"

    def __post_init__(self) -> None:
        self._processes = Processes()
        self._token = secrets.token_urlsafe(32) if self.restricted else None
        self._ca: str | None = None
        self._http, self._raft, self._redis = (find_free_ports(len(NAMES)) for _ in range(3))

    def missing(self) -> str | None:
        return None

    async def start(self, directory: Path) -> None:
        settings = self._build_settings(directory)
        dialed = (
            await self._processes.start_relay(self._raft, directory) if self.delayed else self._raft
        )
        command = (sys.executable, "-m", "holdfast")
        for name in NAMES:
            nodes = [
                {
                    "name": peer,
                    "http": f"127.0.0.1:{self._http[at]}",
                    "raft": f"127.0.0.1:{(self._raft if peer == name else dialed)[at]}",
                    "redis": f"127.0.0.1:{self._redis[at]}",
                }
                for at, peer in enumerate(NAMES)
            ]
            config = directory / f"{name}.yml"
            config.write_text(json.dumps({**settings, "nodes": nodes}))
            if self.backup is not None and name == NAMES[0]:
                restore = [*command, "restore", self.backup, "--config", config, "--holds", "drop"]
                await asyncio.to_thread(subprocess.run, restore, check=True, capture_output=True)
            await self._processes.spawn(
                name,
                [*(SLOW_SYNC_COMMAND if self.delayed else ()), *command, "serve", "--node", name,
                 "--config", config, "--supervised-by", os.getpid(), "--bootstrap"],
                directory,
                env={**os.environ, **self.environment},
            )  # fmt: skip
        await self._processes.until(self._is_ready, "the nodes are not ready")

    def _build_settings(self, directory: Path) -> dict[str, Any]:
        settings: dict[str, Any] = {
            "cluster": "bench",
            "data_dir": "data",
            "redis_databases": "separate",
        }
        if self.backup is not None:
            settings["incarnation"] = 1
        if self._token is not None:
            identity = {
                "name": "payments",
                "bearer_sha256": [hashlib.sha256(self._token.encode()).hexdigest()],
                "may": [{"rights": ["acquire", "read"], "prefixes": ["customers/", "payments/"]}],
            }
            settings["access"] = {"identities": [identity]}
            settings["quotas"] = [{"prefix": "payments/", "holds": 10_000, "waiters": 10_000}]
        if self.tls:
            self._ca = _issue_certificates(directory)
            files = {"certificate": "{node}.pem", "key": "{node}.key"}
            settings |= {"http_tls": files, "raft_tls": {**files, "ca": self._ca}}
        return settings

    async def _is_ready(self) -> bool:
        tls = ssl.create_default_context(cafile=self._ca) if self._ca else True
        async with aiohttp.ClientSession() as http:
            for url in self.address["endpoints"]:
                try:
                    async with http.get(f"{url}/readyz", ssl=tls) as response:
                        if response.status != 200:
                            return False
                except aiohttp.ClientConnectionError:
                    return False
        return True

    @property
    def address(self) -> dict[str, Any]:
        scheme = "https" if self.tls else "http"
        endpoints = [f"{scheme}://127.0.0.1:{port}" for port in self._http]
        return {
            "endpoints": endpoints,
            "token": self._token,
            "ca": self._ca,
            "redis_ports": self._redis,
        }

    @property
    def pids(self) -> list[int]:
        return self._processes.pids

    def version(self) -> str:
        return holdfast.__version__

    async def stop(self) -> None:
        await self._processes.stop()


def _issue_certificates(directory: Path) -> str:
    """Write a certificate and key for each node, and return the path of their authority's certificate."""
    import trustme

    authority = trustme.CA()
    for name in NAMES:
        issued = authority.issue_cert(name, "127.0.0.1")
        issued.cert_chain_pems[0].write_to_path(directory / f"{name}.pem")
        (directory / f"{name}.key").touch(0o600)
        issued.private_key_pem.write_to_path(directory / f"{name}.key")
    authority.cert_pem.write_to_path(directory / "ca.pem")
    return str((directory / "ca.pem").resolve())
