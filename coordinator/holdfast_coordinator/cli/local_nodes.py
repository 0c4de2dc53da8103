"""Addresses, log files and TLS settings of the nodes that `holdfast up` runs."""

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
    """The name, addresses and log file of a node that runs on this machine.

    `listens` holds (protocol, host, port) for each listener. `redis` is the address for Redis clients, if any.
    """

    name: str
    http_url: str
    listens: tuple[tuple[str, str, int], ...]
    log: Path
    redis: str | None = None
    has_console: bool = True
    listen_advice: str = ""
    """The remedy if this machine lacks one of the node's addresses."""


def list_local_nodes(config: ClusterConfig) -> tuple[LocalNode, ...]:
    """Describe every configured node for running on this machine."""
    # Imported here, so that `--help` works without the server's dependencies.
    from holdfast_coordinator.config.listening import advise_listening

    scheme = "http" if config.http_tls is None else "https"
    return tuple(
        LocalNode(
            name=node.name,
            http_url="{}://{}:{}".format(
                scheme, *_to_connect_address(node.http.host, node.http.port)
            ),
            listens=tuple((kind, each.host, each.port) for kind, each in node.addresses.items()),
            log=node.data_dir.with_name(f"{node.name}.log"),
            redis=None if node.redis is None else str(node.redis),
            has_console=config.console,
            listen_advice=advise_listening(config.node(node.name)),
        )
        for node in map(config.listen.apply_to, config.nodes)
    )


def create_readiness_tls_context(config: ClusterConfig) -> ssl.SSLContext | None:
    """Create the TLS context for readiness probes of local nodes, or return None for plain HTTP.

    Certificates are not verified, since they may name a load balancer; no other request uses this context and no secret
    is sent. If client certificates are required, the node's own is presented.
    """
    if config.http_tls is None:
        return None
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    files = config.http_tls.files_for_node(config.nodes[0].name)
    if files.requires_client_certificate:
        with contextlib.suppress(OSError):  # the node reports a bad certificate in more detail
            context.load_cert_chain(files.certificate, files.key, password=lambda: b"")
    return context


def _to_connect_address(host: str, port: int) -> tuple[str, int]:
    """Convert a listen address, which may be a wildcard, to a host and port for a local URL."""
    if host in {"0.0.0.0", ""}:  # noqa: S104 - compared with, not bound
        return "127.0.0.1", port
    if ":" in host:
        return ("[::1]" if host == "::" else f"[{host}]"), port
    return host, port
