"""Three nodes of Holdfast, started with `holdfast serve`, with default or production settings."""

from __future__ import annotations

import hashlib
import json
import secrets
import ssl
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import holdfast
from holdfast_coordinator.local_cluster import LocalCluster
from peers.certificates import issue_certificates
from peers.delays import SLOW_SYNC_COMMAND
from peers.processes import Processes, ServerError

NAMES: Final = ("n1", "n2", "n3")
HOLDFAST: Final = (sys.executable, "-m", "holdfast")


class Nodes(LocalCluster):
    """A local cluster whose nodes run under `launcher`, and may reach each other through a relay."""

    starts_new_sessions = False  # like the other servers, which would otherwise get less of the CPU

    def __init__(self, directory: Path, launcher: Sequence[str], **options: Any) -> None:
        super().__init__(directory, name="bench", redis=True, **options)
        self._launcher = launcher
        self._relayed: dict[str, int] = {}

    async def start_relay(self, processes: Processes) -> None:
        """Start a delaying relay in front of each node's Raft port."""
        ports = [parse_port(self._raft[name]) for name in self.names]
        listening = await processes.start_relay(ports, self.directory)
        self._relayed = dict(zip(self.names, listening, strict=True))

    def build_command(self, name: str) -> Sequence[str]:
        """Write the node's own configuration, in which its peers have their relayed addresses."""
        text = self.config_path.read_text()
        for peer, port in self._relayed.items():
            if peer != name:
                text = text.replace(self._raft[peer], f"127.0.0.1:{port}")
        config = self.directory / f"{name}.yml"
        config.write_text(text)
        return (*self._launcher, *HOLDFAST, *self.build_arguments(name, config))


@dataclass
class Server:
    """A cluster, as a `peers.Server`.

    Attributes:
        restricted: Whether clients need a token with rights to two prefixes, and their keys count against a quota.
        tls: Whether clients and nodes connect with TLS.
        delayed: Whether the network and the disks have the delays of `peers.delays`.
        backup: A backup to restore before the start.
        environment: Additional variables for the nodes, such as the `PYTHONPATH` of another checkout.
        snapshot_entries: The number of log entries between snapshots, or None for the default.
        has_operator: Whether a restricted cluster also accepts `operator_token`, which has the right `admin`.
        limits: The limits that differ from their defaults.
    """

    restricted: bool = False
    tls: bool = False
    delayed: bool = False
    backup: Path | None = None
    environment: Mapping[str, str] = field(default_factory=dict)
    snapshot_entries: int | None = None
    has_operator: bool = False
    limits: Mapping[str, int] = field(default_factory=dict)

    title = "Holdfast"

    def __post_init__(self) -> None:
        self._relay = Processes()
        self._nodes: Nodes | None = None
        self._token = secrets.token_urlsafe(32) if self.restricted else None
        self.operator_token = secrets.token_urlsafe(32)
        self._ca: str | None = None

    def missing(self) -> str | None:
        return None

    async def start(self, directory: Path) -> None:
        settings = self._build_settings(directory)
        variables = [f"{name}={value}" for name, value in self.environment.items()]
        self._nodes = Nodes(
            directory,
            ["env", *variables, *(SLOW_SYNC_COMMAND if self.delayed else ())],
            settings="\n".join(f"{key}: {json.dumps(value)}" for key, value in settings.items()),
            tls=ssl.create_default_context(cafile=self._ca) if self._ca else None,
            before_start=self._restore_backup,
        )
        if self.delayed:
            await self._nodes.start_relay(self._relay)
        await self._nodes.__aenter__()

    def _restore_backup(self, config: Path) -> None:
        if self.backup is not None:
            restore = [*HOLDFAST, "restore", self.backup, "--config", config, "--holds", "drop"]
            subprocess.run(list(map(str, restore)), check=True, capture_output=True)  # noqa: S603 - our command

    def _build_settings(self, directory: Path) -> dict[str, Any]:
        settings: dict[str, Any] = {}
        if self.backup is not None:
            settings["incarnation"] = 1
        if self.snapshot_entries is not None:
            settings["snapshots"] = {"after_entries": self.snapshot_entries}
        if self.limits:
            settings["limits"] = dict(self.limits)
        if self._token is not None:
            identity = {
                "name": "payments",
                "bearer_sha256": [_hash_token(self._token)],
                "may": [{"rights": ["acquire", "read"], "prefixes": ["customers/", "payments/"]}],
            }
            operator = {
                "name": "operator",
                "bearer_sha256": [_hash_token(self.operator_token)],
                "may": [{"rights": ["admin"]}],
            }
            identities = [identity, operator] if self.has_operator else [identity]
            settings["access"] = {"identities": identities}
            settings["quotas"] = [{"prefix": "payments/", "holds": 10_000, "waiters": 10_000}]
        if self.tls:
            self._ca = issue_certificates(directory, NAMES)
            files = {"certificate": "{node}.pem", "key": "{node}.key"}
            settings |= {"http_tls": files, "raft_tls": {**files, "ca": self._ca}}
        return settings

    @property
    def nodes(self) -> Nodes:
        if self._nodes is None:
            raise ServerError("Holdfast has no nodes yet; start it first")
        return self._nodes

    @property
    def address(self) -> dict[str, Any]:
        return {
            "endpoints": self.nodes.endpoints.split(","),
            "token": self._token,
            "ca": self._ca,
            "redis_ports": [parse_port(each) for each in self.nodes.redis.values()],
        }

    @property
    def pids(self) -> list[int]:
        return [] if self._nodes is None else list(map(self._nodes.pid, self._nodes.running))

    def count_snapshots(self) -> int:
        """Return the number of snapshots that all nodes have taken, across restarts."""
        return sum(self.nodes.log(name).count("snapshot_taken") for name in NAMES)

    def version(self) -> str:
        return holdfast.__version__

    async def stop(self) -> None:
        if self._nodes is not None:
            await self._nodes.stop()
        await self._relay.stop()


def select_checkout(checkout: Path) -> dict[str, str]:
    """Return the environment in which a Python process imports the client and the node of a checkout."""
    root = checkout.resolve()
    return {"PYTHONPATH": f"{root}/client:{root}/coordinator"}


def parse_port(address: str) -> int:
    return int(address.rpartition(":")[2])


def _hash_token(token: str) -> str:
    return hashlib.sha256(token.encode()).hexdigest()
