"""Validation of the `nodes` section of cluster.yml.

Names and addresses must be unique. Host names are parsed but never resolved.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.config import values
from holdfast_coordinator.config.types import (
    Address,
    ConfigError,
    NodeConfig,
    check_name,
    parse_ip_or_none,
    tolerated_failures,
)

if TYPE_CHECKING:
    from pathlib import Path

    from holdfast_coordinator.config.file import NodeSection

NODES_MAX: Final = 9
"""Maximum cluster size. Nine nodes tolerate four failures; more only slow down replication."""

_HOSTNAME = re.compile(
    r"(?=.{1,253}$)[A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?(\.[A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?)*"
)


def is_valid_host(host: str) -> bool:
    """Return whether `host` is an IP address without brackets, or a host name."""
    return parse_ip_or_none(host) is not None or _HOSTNAME.fullmatch(host) is not None


def parse_address(text: str) -> Address:
    """Parse `host:port` or `[IPv6]:port`, or raise `ValueError`."""
    host, colon, port_text = text.rpartition(":")
    if not colon or not host:
        raise ValueError("is not host:port")
    bracketed = host.startswith("[") and host.endswith("]")
    if bracketed:
        host = host[1:-1]
    ip = parse_ip_or_none(host)
    if bracketed != (":" in host) or (bracketed and ip is None):
        raise ValueError("is not host:port (an IPv6 address must be in brackets: [::1]:7601)")
    if not is_valid_host(host):
        raise ValueError("has no valid host name")
    if not port_text.isascii() or not port_text.isdigit():
        raise ValueError("has no port number")
    port = int(port_text) if len(port_text) <= 5 else 65536
    if not 1 <= port <= 65535:
        raise ValueError("has a port outside 1 to 65535")
    return Address(host, port)


def validate_nodes(
    path: Path, sections: list[NodeSection], data_dir: Path
) -> tuple[NodeConfig, ...]:
    """Validate the names and addresses of all nodes, or raise `ConfigError`."""
    if not sections:
        raise ConfigError(
            path,
            "$.nodes",
            "is empty: a cluster needs at least one node, and three to survive the loss of one",
        )
    if len(sections) > NODES_MAX:
        raise ConfigError(
            path, "$.nodes", f"has {len(sections)} nodes; at most {NODES_MAX} are allowed"
        )
    names: dict[str, str] = {}
    addresses: dict[tuple[str, int], str] = {}
    nodes = []
    for number, node in enumerate(sections):
        where = f"$.nodes[{number}]"
        check_name(path, f"{where}.name", node.name)
        # Ignore case: each name is a directory, and some file systems are case-insensitive.
        first = names.setdefault(node.name.lower(), f"{where}.name")
        if first != f"{where}.name":
            raise ConfigError(
                path, f"{where}.name", f"{node.name!r} is the name of another node too ({first})"
            )
        http = _parse_unique_address(path, f"{where}.http", node.http, addresses)
        raft = _parse_unique_address(path, f"{where}.raft", node.raft, addresses)
        if raft.is_unspecified:
            detail = f"{node.raft!r} is a wildcard address, which other nodes cannot connect to; use the node's own address"
            raise ConfigError(path, f"{where}.raft", detail)
        redis = None
        if node.redis is not None:
            redis = _parse_unique_address(path, f"{where}.redis", node.redis, addresses)
        nodes.append(NodeConfig(node.name, http, raft, data_dir / node.name, redis))
    return tuple(nodes)


def _parse_unique_address(
    path: Path, where: str, text: str, taken: dict[tuple[str, int], str]
) -> Address:
    try:
        address = parse_address(text)
    except ValueError as error:
        raise ConfigError(path, where, f"{values.format_value(where, text)} {error}") from None
    host = address.host.lower()
    same = ("127.0.0.1" if host == "localhost" else host, address.port)
    first = taken.setdefault(same, where)
    if first != where:
        raise ConfigError(path, where, f"{text!r} is taken already ({first})")
    return address


def topology_warnings(nodes: tuple[NodeConfig, ...]) -> list[str]:
    """Return warnings about a single node, an even node count, and wildcard HTTP addresses."""
    warnings = []
    count = len(nodes)
    if count == 1:
        warnings.append(
            "the cluster has one node: it survives the loss of none, and is NOT available while that node or its machine is down; "
            "good for development; use three"
        )
    elif count % 2 == 0:
        warnings.append(
            f"the cluster has {count} nodes: it survives the loss of {tolerated_failures(count)}, just as {count - 1} would, "
            "and each grant waits for one disk more; use an odd number"
        )
    warnings += [
        f"{node.name}: {node.http} is a wildcard address; the node can listen on it, but remote clients cannot use it"
        for node in nodes
        if node.http.is_unspecified
    ]
    return warnings
