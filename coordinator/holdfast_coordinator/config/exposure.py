"""Security checks for nodes that other machines can reach.

A node can be reached if it announces an address that is not loopback, or listens on one. It then needs a cluster secret and an
`access` section, unless the operator sets `insecure`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast_coordinator.config.listening import SETTING_NAME
from holdfast_coordinator.config.secrets import ENV_SECRET, ENV_SECRET_FILE
from holdfast_coordinator.config.types import Concern, ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from holdfast_coordinator.config.types import Address, ListenSetting, NodeConfig

INSECURE: Final = "whoever reaches these addresses may do everything"
"""The exact phrase that the `insecure` setting requires, so that it cannot be enabled by accident."""


def parse_insecure_setting(path: Path, phrase: str | None) -> bool:
    """Return whether `insecure` is set; raise `ConfigError` if its value is not the required phrase."""
    if phrase is not None and phrase != INSECURE:
        raise ConfigError(
            path, "$.insecure", f"must be omitted or set to exactly this phrase: {INSECURE}"
        )
    return phrase is not None


def require_loopback_or_auth(
    path: Path, nodes: tuple[NodeConfig, ...], listen: ListenSetting, *, secret: bool, access: bool
) -> None:
    """Raise `ConfigError` if a non-loopback address is not protected by a secret and access rules."""
    alternative = f'or, to run unprotected, write insecure: "{INSECURE}"'
    for where, kind, address in _list_addresses(nodes, listen):
        if address.is_loopback:
            continue
        reachable = f"{str(address)!r} can be reached from other machines"
        if not secret:
            detail = (
                f"{reachable}, so the cluster needs a secret: set secret_file (or secret) in this file, or "
                f"{ENV_SECRET_FILE} (or {ENV_SECRET}) in the environment; {alternative}"
            )
            raise ConfigError(path, where, detail)
        if kind != "raft" and not access:
            detail = f"{reachable}, so list the allowed clients under access; {alternative}"
            raise ConfigError(path, where, detail)


def _list_addresses(
    nodes: tuple[NodeConfig, ...], listen: ListenSetting
) -> Iterator[tuple[str, str, Address]]:
    """Yield the setting, the kind and the value of each announced address, and then of each listening address."""
    for number, node in enumerate(nodes):
        for kind, address in node.addresses.items():
            yield f"$.nodes[{number}].{kind}", kind, address
    for node in nodes:
        for kind, address in listen.apply_to(node).addresses.items():
            yield SETTING_NAME, kind, address


def find_exposures(
    nodes: Sequence[NodeConfig], *, insecure: bool, tls: bool, access: bool
) -> Iterator[Concern]:
    """Yield a warning if `insecure` is set, and one if clients on other machines send their tokens without TLS.

    The Redis port takes the same tokens as the HTTP port, and `http_tls` encrypts both.
    """
    if insecure:
        yield Concern("insecure", "$.insecure", f"insecure is set: {INSECURE}")
    exposed: dict[str, Address] = {}
    for node in nodes:
        for port, address in (("HTTP", node.http), ("Redis", node.redis)):
            if address is not None and not address.is_loopback:
                exposed.setdefault(port, address)
    if exposed and access and not tls:
        ports = " and ".join(f"the {port} port {address}" for port, address in exposed.items())
        detail = (
            f"bearer tokens and lock keys are sent unencrypted to {ports}: set http_tls, unless a proxy or "
            "the network encrypts them"
        )
        yield Concern("plaintext_tokens", "$.http_tls", detail)
