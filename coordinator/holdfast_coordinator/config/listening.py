"""The variable `HOLDFAST_LISTEN`, with which a node listens on other addresses than it announces.

cluster.yml has the addresses at which others reach a node, and is the same everywhere. Where the node listens is a fact of its
machine, so it is in the environment, which other nodes never read. `load` reads the variable, and
`ClusterConfig.listening_node(name)` returns the node with the addresses to bind.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Mapping, Sequence
from ipaddress import IPv4Address, IPv6Address
from types import MappingProxyType
from typing import TYPE_CHECKING, Final

from holdfast.runtime.text import small_files
from holdfast_coordinator.config.nodes import is_valid_host, parse_address
from holdfast_coordinator.config.types import Address, ConfigError, ListenSetting, parse_ip_or_none

if TYPE_CHECKING:
    from pathlib import Path

    from holdfast_coordinator.config.types import NodeConfig

ResolvedNames = Mapping[str, Sequence[IPv4Address | IPv6Address]]
"""The addresses of host names, as far as they are known."""
NO_NAMES: Final[ResolvedNames] = MappingProxyType({})

WILDCARDS: Final = {4: "0.0.0.0", 6: "::"}  # noqa: S104 - advised, not bound
"""The wildcard of each IP version. A node's socket on one accepts no connection of the other version."""

ENV_LISTEN: Final = "HOLDFAST_LISTEN"
SETTING_NAME: Final = f"{ENV_LISTEN} in the environment"

_PORT_NAMES: Final = ("http", "raft", "redis")
_SYNTAX: Final = "write a host for all ports, such as 0.0.0.0 or ::, or name each port, as in http=0.0.0.0:7601,raft=0.0.0.0:7701"


def read_listen_setting(path: Path, environ: Mapping[str, str]) -> ListenSetting:
    """Parse `HOLDFAST_LISTEN`, or raise `ConfigError`. An unset or empty variable changes no address."""
    text = small_files.read_env_variable(environ, ENV_LISTEN) or ""
    host: str | None = None
    by_port: dict[str, Address] = {}
    for item in filter(None, (each.strip() for each in text.split(","))):
        name, has_name, value = (part.strip() for part in item.partition("="))
        try:
            if not has_name:
                if host is not None:
                    raise ValueError("is a second host, but a port listens on only one")
                host = _parse_host(item)
            elif name not in _PORT_NAMES:
                raise ValueError("does not begin with http=, raft= or redis=")
            elif name in by_port:
                raise ValueError(f"is a second address for {name}, but a port listens on only one")
            else:
                by_port[name] = parse_address(value)
        except ValueError as error:
            raise ConfigError(path, SETTING_NAME, f"{item!r} {error}; {_SYNTAX}") from None
    return ListenSetting(host, **by_port)


def _parse_host(text: str) -> str:
    host = text[1:-1] if text.startswith("[") and text.endswith("]") else text
    if not is_valid_host(host) or host.isdigit():
        raise ValueError("is not a host name or an IP address")
    return host


def explain_listen_error(error: OSError) -> str:
    """Return why a node could not open one of its ports. For an absent address, `advise_listening` has the remedy."""
    reason = error.strerror or str(error)
    if error.errno == errno.EADDRINUSE:
        return f"{reason}; stop the program that uses the port, or choose another"
    if is_address_absent(error):
        return f"{reason}; this machine has no such address"
    return reason


def is_address_absent(error: BaseException | None) -> bool:
    """Return whether `error` means that the machine lacks the address of a port, or cannot resolve its name."""
    if not isinstance(error, OSError):
        return False
    if error.errno is None:
        return "could not bind on any address" in str(error)  # asyncio gives this no number
    return isinstance(error, socket.gaierror) or error.errno == errno.EADDRNOTAVAIL


def advise_listening(announced: NodeConfig, resolved: ResolvedNames = NO_NAMES) -> str:
    """Return the remedy for a machine that lacks an address of the node: wildcards of the families that the node announces."""
    wildcards = {
        kind: Address(WILDCARDS[6 if _find_versions(address, resolved) == {6} else 4], address.port)
        for kind, address in announced.addresses.items()
    }
    host = wildcards["http"].host
    others = [f"{kind}={each}" for kind, each in wildcards.items() if each.host != host]
    advice = (
        "If it is the right machine, behind NAT, a floating address or `docker run -p`, say where the node listens, "
        f"as with {ENV_LISTEN}={','.join([host, *others])} in its environment"
    )
    if not all(_find_versions(each, resolved) for each in announced.addresses.values()):
        advice += " (:: for a name that has only IPv6 addresses)"
    return advice


def find_family_mismatch(
    announced: NodeConfig, listening: NodeConfig, resolved: ResolvedNames = NO_NAMES
) -> str | None:
    """Return a warning if a port listens on the wildcard of one IP family, but is announced only in the other.

    A specific address of the other family gets no warning, because it is how to name the target of a translating proxy.
    Nor does a name with both families, which callers must reach over the wildcard's. The node and `install.sh` give this warning.
    `holdfast config check` looks up no names, and warns only if the value suits none of the nodes.
    """
    for kind, own in listening.addresses.items():
        public = announced.addresses[kind]
        versions = _find_versions(public, resolved)
        is_replaced_by_wildcard = own.is_unspecified and not public.is_unspecified
        if is_replaced_by_wildcard and versions and not versions & _find_versions(own, resolved):
            (version,) = versions
            return (
                f"{announced.name} announces {public}, which has only IPv{version}, but {ENV_LISTEN} makes it listen on {own}, "
                f"which accepts no IPv{version} connection. Listen on {WILDCARDS[version]} instead. If a proxy translates between "
                "the families, name the address or host to which it forwards"
            )
    return None


def _find_versions(address: Address, resolved: ResolvedNames) -> set[int]:
    """Return the IP versions of `address`, or none for a name about which `resolved` says nothing."""
    if (ip := parse_ip_or_none(address.host)) is not None:
        return {ip.version}
    # A machine's own name often resolves to loopback there, which says nothing about what other machines find.
    return {each.version for each in resolved.get(address.host, ()) if not each.is_loopback}
