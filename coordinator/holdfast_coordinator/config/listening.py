"""The variable `HOLDFAST_LISTEN`, with which a node listens on other addresses than it announces.

cluster.yml has the addresses at which others reach a node, and is the same everywhere. Where the node listens is a fact of its
machine, so it is in the environment, which older releases and other nodes never read. `load` reads the variable, and
`ClusterConfig.listening_node(name)` returns the node with the addresses to bind.
"""

from __future__ import annotations

import errno
import socket
from typing import TYPE_CHECKING, Final

from holdfast.reading import small_files
from holdfast_coordinator.config.nodes import is_valid_host, parse_address
from holdfast_coordinator.config.types import ConfigError, ListenSetting

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from holdfast_coordinator.config.types import Address

ENV_LISTEN: Final = "HOLDFAST_LISTEN"
SETTING_NAME: Final = f"{ENV_LISTEN} in the environment"

_PORT_NAMES: Final = ("http", "raft", "redis")
_SYNTAX: Final = "write a host for all ports, such as 0.0.0.0, or name each port, as in http=0.0.0.0:7601,raft=0.0.0.0:7701"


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
    """Return why a node could not open one of its ports, with the remedy if one is known."""
    reason = error.strerror or str(error)
    if error.errno == errno.EADDRINUSE:
        return f"{reason}; stop the program that uses the port, or choose another"
    # asyncio reports "could not bind on any address" without an error number.
    if isinstance(error, socket.gaierror) or error.errno in (errno.EADDRNOTAVAIL, None):
        return (
            f"{reason}; this machine has no such address. If it is the right machine, behind NAT, a floating address or "
            f"`docker run -p`, say where the node listens, as with {ENV_LISTEN}=0.0.0.0 in its environment"
        )
    return reason
