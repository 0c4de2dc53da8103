"""The only import of the server by the command: the parts of the `server` extra that `up`, `serve`, `demo` and `config check` run.

Rule: the server is imported inside the functions, never at the top, so that every other command works where only the client
is installed; and nowhere else in this package is it imported at all (import-linter checks it).
"""

from __future__ import annotations

import contextlib
import ssl
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from holdfast_coordinator.config import ClusterConfig


@dataclass(frozen=True, slots=True)
class LocalNode:
    """A node of the configuration as the supervisor needs it. `listens`: what for, host, port. `log`: where it writes. `redis`: its
    address for clients of Redis, if it has one."""

    name: str
    http_url: str
    listens: tuple[tuple[str, str, int], ...]
    log: Path
    redis: str | None = None
    has_console: bool = True


def list_local_nodes(config: ClusterConfig) -> tuple[LocalNode, ...]:
    """Every node of `config`, to be run on this machine."""
    scheme = "http" if config.http_tls is None else "https"
    return tuple(
        LocalNode(
            name=node.name,
            http_url="{}://{}:{}".format(
                scheme, *_to_connect_address(node.http.host, node.http.port)
            ),
            listens=(
                ("http", node.http.host, node.http.port),
                ("raft", node.raft.host, node.raft.port),
                *(() if node.redis is None else (("redis", node.redis.host, node.redis.port),)),
            ),
            log=node.data_dir.with_name(f"{node.name}.log"),
            redis=None if node.redis is None else str(node.redis),
            has_console=config.console,
        )
        for node in config.nodes
    )


def create_readiness_tls_context(config: ClusterConfig) -> ssl.SSLContext | None:
    """TLS settings for the readiness checks of the nodes on this machine. No other request uses them and no secret is sent, so the
    certificates are not verified: they may name a load balancer. Where callers need a certificate, the node's own is used."""
    if config.http_tls is None:
        return None
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    files = config.http_tls.of(config.nodes[0].name)
    if files.demands:
        with contextlib.suppress(OSError):  # the node says better what is wrong with it
            context.load_cert_chain(files.certificate, files.key, password=lambda: b"")
    return context


def _to_connect_address(host: str, port: int) -> tuple[str, int]:
    """The address at which a listener on `host` answers from this machine."""
    if host in {"0.0.0.0", ""}:  # noqa: S104 - compared with, not bound
        return "127.0.0.1", port
    if ":" in host:
        return ("[::1]" if host == "::" else f"[{host}]"), port
    return host, port
