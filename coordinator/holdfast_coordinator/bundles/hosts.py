"""Turns the HOST arguments of `holdfast init` into nodes with names and addresses.

Host names are never resolved. An accepted host is fit for a certificate and a URL, and has no character that a shell expands
in an assignment.
"""

from __future__ import annotations

import ipaddress
import itertools
import re
from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.bundles import BundleError
from holdfast_coordinator.config.nodes import NODES_MAX, parse_address
from holdfast_coordinator.config.types import Address, parse_ip_or_none, tolerated_failures

if TYPE_CHECKING:
    from collections.abc import Sequence

HTTP_PORT: Final = 7601
RAFT_PORT_OFFSET: Final = 100
"""The distance from a node's HTTP port to its Raft port, unless both are given."""
PORT_MIN: Final = 1024
"""The lowest port on which the unit, which has no privileges, can listen."""
PORT_MAX: Final = 65535
LABEL_CHARACTERS_MAX: Final = 63
"""The limit of DNS for each part of a host name."""

_FORMS: Final = "write HOST, HOST:PORT or HOST:PORT:RAFT_PORT, with an IPv6 address in brackets"
_HOST_AND_PORTS: Final = re.compile(r"(\[[^\]]*\]|[^:]*)(?::([0-9]{1,9}))?(?::([0-9]{1,9}))?")
_NUMBER: Final = re.compile(r"[0-9]+|0x[0-9a-f]*")
_NODE_NAME: Final = re.compile(r"n([0-9]{1,9})")


@dataclass(frozen=True, slots=True)
class Node:
    """The name and the addresses of a node that `holdfast init` sets up."""

    name: str
    http: Address
    raft: Address
    redis: Address | None = None

    @property
    def addresses(self) -> tuple[Address, ...]:
        """All addresses on which the node listens."""
        return (self.http, self.raft) if self.redis is None else (self.http, self.raft, self.redis)

    @property
    def url(self) -> str:
        """The URL at which callers reach the node."""
        return f"https://{self.http}"


def plan_new_cluster(arguments: Sequence[str]) -> list[Node]:
    """Parse the HOST `arguments` into the nodes of a new cluster. Raise `BundleError` if invalid or even in number."""
    nodes = plan_added_nodes(arguments, ())
    if (count := len(nodes)) % 2 == 0:
        raise BundleError(
            f"{count} nodes survive the loss of {tolerated_failures(count)}, just as {count - 1} would; name an odd number "
            "of hosts, usually three"
        )
    return nodes


def plan_added_nodes(arguments: Sequence[str], present: Sequence[Node]) -> list[Node]:
    """Parse the HOST `arguments` into new nodes for a cluster that has the nodes `present`, or raise `BundleError`."""
    if (count := len(arguments) + len(present)) > NODES_MAX:
        raise BundleError(f"the cluster would have {count} nodes; at most {NODES_MAX} are allowed")
    pairs = [_parse_argument(text) for text in arguments]
    names = _choose_names([http.host for http, _ in pairs], present)
    added = [Node(name, *pair) for name, pair in zip(names, pairs, strict=True)]
    owners = {_identify(each): node.name for node in present for each in node.addresses}
    for text, node in zip(arguments, added, strict=True):
        for address in node.addresses:
            if (owner := owners.setdefault(_identify(address), node.name)) != node.name:
                raise BundleError(
                    f"{text!r}: {address} is already an address of node {owner}; name each host once, or give the nodes of "
                    "one machine different ports (HOST:7601 HOST:7602)"
                )
    nodes = [*present, *added]
    local = [node.raft for node in nodes if node.raft.is_loopback]
    if added and 0 < len(local) < len(nodes):
        raise BundleError(
            f"{local[0].host} is a loopback address, which the nodes of other machines cannot reach; use the machine's own "
            "name or address"
        )
    return added


def find_shared_machine_warnings(nodes: Sequence[Node]) -> list[str]:
    """Return a warning for each host that runs several nodes, if losing that host would leave the cluster without a quorum."""
    counts = Counter(_identify(node.raft)[0] for node in nodes)
    return [
        f"{count} of the {len(nodes)} nodes are on {host}, so the cluster stops with that machine"
        for host, count in counts.items()
        if count > max(1, tolerated_failures(len(nodes)))
    ]


def _identify(address: Address) -> tuple[str, int]:
    """Return a normalized `(host, port)` pair, so that different spellings of `address` compare equal."""
    host = str(parse_ip_or_none(address.host) or address.host.lower())
    return "127.0.0.1" if host == "localhost" else host, address.port


def _choose_names(hosts: Sequence[str], present: Sequence[Node]) -> list[str]:
    """Name the new nodes n1, n2 and so on. A node whose host name has that form gets the name of its host.

    A node's Raft certificate carries its node name, and its HTTP certificate its host. If the host n2 ran the node n1, its HTTP
    certificate could pass for the Raft certificate of the node n2.
    """
    taken = {node.name.lower() for node in present}
    highest = max((int(m[1]) for name in taken if (m := _NODE_NAME.fullmatch(name))), default=0)
    reserved = {*hosts, *(node.http.host for node in present)}
    numbered = (f"n{number}" for number in itertools.count(highest + 1))
    unused = (name for name in numbered if name not in reserved)
    names = []
    for host in hosts:
        names.append(host if _NODE_NAME.fullmatch(host) and host not in taken else next(unused))
        taken.add(names[-1])
    return names


def _parse_argument(text: str) -> tuple[Address, Address]:
    """Parse one HOST argument of `holdfast init` into the node's HTTP address and Raft address."""
    try:
        host, http_text, raft_text = _split_argument(text)
        host = _normalize_host(host)
        http = int(http_text or HTTP_PORT)
        raft = int(raft_text or http + RAFT_PORT_OFFSET)
        for use, port in (("HTTP", http), ("Raft", raft)):
            if not PORT_MIN <= port <= PORT_MAX:
                raise ValueError(
                    f"has the {use} port {port}; a node runs without privileges, so choose one from {PORT_MIN} to {PORT_MAX}"
                )
        if http == raft:
            raise ValueError("has the same port for HTTP and Raft; give two ports")
    except ValueError as error:
        raise BundleError(f"{text!r} {error}") from None
    return Address(host, http), Address(host, raft)


def _split_argument(text: str) -> tuple[str, str | None, str | None]:
    if "://" in text:
        raise ValueError(f"is a URL; {_FORMS}")
    if re.search(r"[,\s]", text):
        raise ValueError("has a comma or a space; give each host as an argument of its own")
    if "%" in text and ":" in text:
        raise ValueError("has a zone, which is valid on one machine only; use a routable address")
    if parse_ip_or_none(text) is not None:
        return text, None, None
    if (match := _HOST_AND_PORTS.fullmatch(text)) is None:
        raise ValueError(f"is not a host with optional ports; {_FORMS}")
    host = match[1]
    if host.startswith("[") and parse_ip_or_none(host[1:-1]) is not None:
        host = host[1:-1]
    return host, match[2], match[3]


def _normalize_host(host: str) -> str:
    if (ip := parse_ip_or_none(host)) is not None:
        if isinstance(ip, ipaddress.IPv6Address) and ip.ipv4_mapped is not None:
            return _normalize_host(str(ip.ipv4_mapped))
        if ip.is_unspecified or ip.is_multicast or str(ip) == "255.255.255.255":
            raise ValueError("is not the address of one machine; use the machine's own address")
        if ip.version == 6 and ip.is_link_local:
            raise ValueError("is a link-local address, which needs a zone; use a routable address")
        return str(ip)
    if not host.isascii():
        raise ValueError("is not ASCII; write an international name in its xn-- form")
    host = host.lower().removesuffix(".")
    labels = host.split(".")
    if _NUMBER.fullmatch(labels[-1]):
        raise ValueError(
            "is not a valid IPv4 address; write four numbers from 0 to 255, without leading zeros"
        )
    try:
        parse_address(f"{host}:{HTTP_PORT}")
    except ValueError:
        raise ValueError(
            "is neither an IP address nor a host name; a name has letters, digits and hyphens, with dots between its parts"
        ) from None
    if max(map(len, labels)) > LABEL_CHARACTERS_MAX:
        raise ValueError(f"has a part of over {LABEL_CHARACTERS_MAX} characters; check the name")
    return host
