"""Exits with an error if the addresses of a node show that this is not its machine.

    check_addresses.py NODE FILES [INSTALLED_FILES]

FILES is a folder like /etc/holdfast, with the node's future files. Its subfolder `neighbours` has a file for each other node of
this machine, with that node's HOLDFAST_LISTEN. INSTALLED_FILES is given if the node is already set up on this machine.

    the node      an address cannot be bound                          its port is taken
    is new here   error                                               error
    is set up     error, or a warning if the address has not changed  not checked

The warning is for an announced address that floats, or a name that does not resolve at the moment.

A wildcard can be bound on every machine, and so can any address with `ip_nonlocal_bind`. So a node joins another node's
machine only if that machine really has its announced address, or gives it a HOLDFAST_LISTEN of its own.

The program runs as the service, with the release that the node will get. So it uses only what every release since 0.2.0 has.
"""

from __future__ import annotations

import errno
import os
import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import holdfast
from holdfast_coordinator import config

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

VARIABLE: Final = "HOLDFAST_LISTEN"
KNOWS_VARIABLE: Final = hasattr(config.ClusterConfig, "listening_node")
WILDCARDS: Final = ("0.0.0.0", "::")  # noqa: S104 - compared with, not bound
NAT_REMEDY: Final = (
    "If this is its machine, behind NAT or a floating address, say as root where the node listens, and run this again:\n"
    f"  mkdir -p -m 755 /etc/holdfast && echo {VARIABLE}=0.0.0.0 >> /etc/holdfast/holdfast.env"
)


def list_addresses(folder: Path, name: str, environ: Mapping[str, str]) -> list[config.Address]:
    """Return the addresses on which the node `name` would listen, or none if the files in `folder` do not tell."""
    try:
        loaded = config.load(folder / "cluster.yml", environ)
        node = loaded.listening_node(name) if KNOWS_VARIABLE else loaded.node(name)
    except config.ConfigError:
        return []  # no evidence about the machine; install.sh checks the configuration next, and reports its errors
    return [each for each in (node.http, node.raft, node.redis) if each is not None]


def list_announced(folder: Path, name: str) -> list[config.Address]:
    """Return the addresses that the files in `folder` give the node `name`, whatever this machine's setting says."""
    return list_addresses(folder, name, {**os.environ, VARIABLE: ""})


def is_on_this_machine(address: config.Address) -> bool:
    """Return whether an interface has the host of `address`. Only then is there a route from it; no packet is sent."""
    with suppress(OSError):
        for family, kind, _, _, own in socket.getaddrinfo(address.host, 0, type=socket.SOCK_DGRAM):
            with suppress(OSError), socket.socket(family, kind) as probe:
                probe.bind(own)
                probe.connect(probe.getsockname())
                return True
    return False


def find_bind_error(host: str, port: int) -> OSError | None:
    """Return why no address of `host` can be bound, or None if one can. No connection is accepted meanwhile."""
    try:
        candidates = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except OSError as error:
        return error
    errors = []
    for family, kind, protocol, _, address in candidates:
        try:
            with socket.socket(family, kind, protocol) as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                if family == socket.AF_INET6:
                    probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
                probe.bind(address)
        except OSError as error:
            errors.append(error)
        else:
            return None
    return errors[0]


def is_same_port(one: config.Address, other: config.Address) -> bool:
    """Return whether two nodes of one machine cannot listen on `one` and on `other` together."""
    if one.port != other.port or (":" in one.host) != (":" in other.host):
        return False
    return one.host == other.host or one.host in WILDCARDS or other.host in WILDCARDS


def _refuse_absent_address(name: str, address: config.Address, error: OSError) -> None:
    problem = f"{name} would listen on {address}, which is not an address of this machine ({error.strerror})."
    if not KNOWS_VARIABLE:
        sys.exit(
            f"{problem} Holdfast {holdfast.__version__} ignores {VARIABLE}, so a node behind NAT needs 0.7.0 or later"
        )
    if os.environ.get(VARIABLE):
        sys.exit(f"{problem} If this is its machine, correct {VARIABLE}={os.environ[VARIABLE]}")
    sys.exit(f"{problem} {NAT_REMEDY}")


def check_new_node(name: str, addresses: Sequence[config.Address], files: Path) -> None:
    """Exit with the reason if a node that is not set up on this machine could not listen here."""
    for address in addresses:
        if error := find_bind_error(address.host, 0):
            _refuse_absent_address(name, address, error)
    for file in sorted(files.glob("neighbours/*")):
        environ = {**os.environ, VARIABLE: file.read_text().strip()}
        for taken in list_addresses(files, file.name, environ):
            if any(is_same_port(address, taken) for address in addresses):
                sys.exit(
                    f"this is the machine of {file.name}, which listens on {taken}, and {name} needs the same port. If {name} "
                    f"takes its place, first disable holdfast@{file.name}, and move its data directory away. If both run here, "
                    f"give each its own ports, in cluster.yml or with {VARIABLE} in a drop-in of its unit"
                )
        has_own_setting = os.environ.get(VARIABLE, "") not in ("", environ[VARIABLE])
        announced = list_announced(files, name)
        absent = [each for each in announced if not is_on_this_machine(each)]
        if absent and not has_own_setting:
            sys.exit(
                f"this is the machine of {file.name}, and it does not have {absent[0].host}, the address of {name}. If both run "
                f"here, name the ports of {name} with its own {VARIABLE}, in a drop-in of its unit"
            )
    for address in addresses:
        error = find_bind_error(address.host, address.port)
        if error is not None and error.errno == errno.EADDRINUSE:
            sys.exit(f"{name} would listen on {address}, but another node or program listens there")


def check_known_node(
    name: str, addresses: Sequence[config.Address], installed: Sequence[config.Address]
) -> None:
    """Exit with the reason if a node of this machine would get an address that it cannot use. It announces `installed`."""
    present_hosts = {each.host for each in installed or addresses}
    is_setting_ignored = bool(os.environ.get(VARIABLE)) and not KNOWS_VARIABLE
    if is_setting_ignored:
        sys.stderr.write(f"warning: Holdfast {holdfast.__version__} ignores {VARIABLE}\n")
    for address in {each.host: each for each in addresses}.values():
        error = find_bind_error(address.host, 0)
        if error is None:
            continue
        if is_setting_ignored or address.host not in present_hosts:
            _refuse_absent_address(name, address, error)
        sys.stderr.write(
            f"warning: {name} cannot start until this machine has the address {address.host} ({error.strerror})\n"
        )


def main(name: str, files: str, installed_files: str | None = None) -> None:
    """Check the addresses of the node `name`."""
    addresses = list_addresses(Path(files), name, os.environ)
    if installed_files is None:
        check_new_node(name, addresses, Path(files))
    else:
        check_known_node(name, addresses, list_announced(Path(installed_files), name))


if __name__ == "__main__":
    main(*sys.argv[1:])
