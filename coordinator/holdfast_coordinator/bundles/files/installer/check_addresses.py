"""Exits with an error if the addresses of a node show that this is not its machine.

    check_addresses.py NODE FILES [INSTALLED_FILES]

FILES is a folder like /etc/holdfast, with the node's future files. Its subfolder `neighbours` has a file for each other node of
this machine, with that node's HOLDFAST_LISTEN. INSTALLED_FILES is given if the node is already set up on this machine.

    the node      an address cannot be bound                          its port is taken
    is new here   error                                               error
    is set up     error, or a warning if the address has not changed  not checked

The warning is for an announced address that floats, or a name that does not resolve at the moment. A node binds every address of a
host name, so one absent address is enough. A wildcard of another IP family than the announced address gets a warning.

A wildcard can be bound on every machine, and so can any address with `ip_nonlocal_bind`. So a node joins another node's
machine only if that machine really has its announced address, or gives it a HOLDFAST_LISTEN of its own.

The program runs as the service, with the release that the node will get. So it uses only what every release since
`OLDEST_RELEASE` of releases.sh has.
"""

from __future__ import annotations

import errno
import ipaddress
import itertools
import os
import shlex
import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from holdfast_coordinator import config

if TYPE_CHECKING:
    from collections.abc import Mapping

VARIABLE: Final = "HOLDFAST_LISTEN"
WILDCARDS: Final = {4: "0.0.0.0", 6: "::"}  # noqa: S104 - advised and compared with, not bound
"""The wildcard of each IP version."""
SHARED_FILE: Final = "/etc/holdfast/holdfast.env"

Addresses = dict[str, config.Address]
"""The address of each port of a node, keyed by the name of its setting."""


def list_addresses(folder: Path, name: str, environ: Mapping[str, str]) -> Addresses:
    """Return the addresses on which the node `name` would listen, or none if the files in `folder` do not tell."""
    try:
        loaded = config.load(folder / "cluster.yml", environ)
        node = loaded.listening_node(name)
    except config.ConfigError:
        return {}  # no evidence about the machine; install.sh checks the configuration next, and reports its errors
    ports = {"http": node.http, "raft": node.raft, "redis": node.redis}
    return {kind: each for kind, each in ports.items() if each is not None}


def list_announced(folder: Path, name: str) -> Addresses:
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


def resolve(host: str) -> set[ipaddress.IPv4Address | ipaddress.IPv6Address]:
    """Return the IP addresses of `host`, or none if it does not resolve."""
    try:
        found = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
    except OSError:
        return set()  # `find_bind_error` reports that, if the node needs the name
    return {ipaddress.ip_address(str(each[0]).partition("%")[0]) for *_, each in found}


def find_announced_versions(host: str) -> set[int]:
    """Return the IP versions over which other machines reach `host`, as far as this machine can tell."""
    # A machine's own name often resolves to loopback there, which says nothing about what other machines find.
    return {each.version for each in resolve(host) if not each.is_loopback or str(each) == host}


def find_bind_error(host: str, port: int) -> OSError | None:
    """Return why a node could not bind `host`, or None if it could. No connection is accepted meanwhile.

    As in the node's event loop, every address of `host` must be bound, except those of a family that the system lacks.
    """
    try:
        candidates = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except OSError as error:
        return error
    unsupported = []
    for family, kind, protocol, _, address in candidates:
        try:
            probe = socket.socket(family, kind, protocol)
        except OSError as error:
            unsupported.append(error)
            continue
        with probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if family == socket.AF_INET6:
                probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            try:
                probe.bind(address)
            except OSError as error:
                which = "" if address[0] == host else f"{address[0]}: "
                return OSError(error.errno, f"{which}{error.strerror}")
    return unsupported[0] if len(unsupported) == len(candidates) else None


def is_same_port(one: config.Address, other: config.Address) -> bool:
    """Return whether two nodes of one machine cannot listen on `one` and on `other` together."""
    return one.port == other.port and any(
        a.version == b.version and (a == b or a.is_unspecified or b.is_unspecified)
        for a, b in itertools.product(resolve(one.host), resolve(other.host))
    )


def choose_wildcards(announced: Addresses) -> Addresses:
    """Return for each announced address the wildcard that serves it, with the same port."""
    return {
        kind: config.Address(
            WILDCARDS[6 if find_announced_versions(each.host) == {6} else 4], each.port
        )
        for kind, each in announced.items()
    }


def format_shared_setting(announced: Addresses) -> str:
    """Return the command that makes the only node of a machine listen on wildcards."""
    wildcards = choose_wildcards(announced)
    host = wildcards["http"].host
    others = [f"{kind}={each}" for kind, each in wildcards.items() if each.host != host]
    line = shlex.quote(f"{VARIABLE}={','.join([host, *others])}")
    return f"  mkdir -p -m 755 /etc/holdfast && echo {line} >> {SHARED_FILE}"


def format_own_setting(name: str, announced: Addresses) -> str:
    """Return the commands that make the node `name` listen on wildcards, and change nothing for the machine's other nodes.

    In systemd, an `EnvironmentFile=` overrides every `Environment=`, and only a later `EnvironmentFile=` overrides it.
    """
    value = ",".join(f"{kind}={each}" for kind, each in choose_wildcards(announced).items())
    file = f"/etc/holdfast/listen-{name}.env"
    drop_ins = f"/etc/systemd/system/holdfast@{name}.service.d"
    return (
        f"  echo '{VARIABLE}={value}' > {file}\n"
        f"  mkdir -p -m 755 {drop_ins}\n"
        f"  printf '[Service]\\nEnvironmentFile={file}\\n' \\\n"
        f"    > {drop_ins}/listen.conf\n"
        "  systemctl daemon-reload"
    )


def _refuse_absent_address(name: str, files: Path, address: config.Address, error: OSError) -> None:
    problem = f"{name} would listen on {address}, which is not an address of this machine ({error.strerror})."
    if os.environ.get(VARIABLE):
        sys.exit(
            f"{problem} If this is its machine, correct {VARIABLE}={os.environ[VARIABLE]}. "
            f"A value in {SHARED_FILE} overrides Environment= in a drop-in of the unit"
        )
    announced = list_announced(files, name)
    is_shared = any(files.glob("neighbours/*"))
    commands = (
        format_own_setting(name, announced) if is_shared else format_shared_setting(announced)
    )
    sys.exit(
        f"{problem} If this is its machine, behind NAT or a floating address, say as root where the node listens, "
        f"and run this again:\n{commands}"
    )


def _check_neighbour(name: str, addresses: Addresses, files: Path, setting: Path) -> None:
    """Exit with the reason if the node `name` does not belong beside the node whose HOLDFAST_LISTEN is in the file `setting`."""
    neighbour, announced = setting.name, list_announced(files, name)
    environ = {**os.environ, VARIABLE: setting.read_text().strip()}
    for taken in list_addresses(files, neighbour, environ).values():
        if any(is_same_port(address, taken) for address in addresses.values()):
            sys.exit(
                f"this is the machine of {neighbour}, which listens on {taken}, and {name} needs the same port. If {name} "
                f"takes its place, first disable holdfast@{neighbour}, and move its data directory away. If both run here, "
                "give each its own ports in cluster.yml. If a NAT changes the ports, put those to which it forwards into the "
                f"first of these commands instead, and run them as root:\n{format_own_setting(name, announced)}"
            )
    has_own_setting = os.environ.get(VARIABLE, "") not in ("", environ[VARIABLE])
    absent = [each for each in announced.values() if not is_on_this_machine(each)]
    if absent and not has_own_setting:
        sys.exit(
            f"this is the machine of {neighbour}, and it does not have {absent[0].host}, the address of {name}. If both run "
            f"here, name the ports of {name} as root, and run this again:\n{format_own_setting(name, announced)}"
        )


def check_new_node(name: str, addresses: Addresses, files: Path) -> None:
    """Exit with the reason if a node that is not set up on this machine could not listen here."""
    for address in addresses.values():
        if error := find_bind_error(address.host, 0):
            _refuse_absent_address(name, files, address, error)
    for setting in sorted(files.glob("neighbours/*")):
        _check_neighbour(name, addresses, files, setting)
    for address in addresses.values():
        error = find_bind_error(address.host, address.port)
        if error is not None and error.errno == errno.EADDRINUSE:
            sys.exit(f"{name} would listen on {address}, but another node or program listens there")
        if error is not None and error.errno == errno.EACCES:
            sys.exit(
                f"{name} would listen on {address}, but the service may not ({error.strerror}); choose a port above 1023"
            )


def check_known_node(name: str, addresses: Addresses, files: Path, installed: Addresses) -> None:
    """Exit with the reason if a node of this machine would get an address that it cannot use. It announces `installed`."""
    present_hosts = {each.host for each in (installed or addresses).values()}
    for address in {each.host: each for each in addresses.values()}.values():
        error = find_bind_error(address.host, 0)
        if error is None:
            continue
        if address.host not in present_hosts:
            _refuse_absent_address(name, files, address, error)
        sys.stderr.write(
            f"warning: {name} cannot start until this machine has the address {address.host} ({error.strerror})\n"
        )


def warn_of_wrong_family(name: str, addresses: Addresses, announced: Addresses) -> None:
    """Warn if a port listens on the wildcard of one IP family, but is announced only in the other."""
    for kind, public in announced.items():
        own = addresses.get(kind)
        if own is None or own.host not in WILDCARDS.values() or public.host in WILDCARDS.values():
            continue
        wildcards = [WILDCARDS[each] for each in find_announced_versions(public.host)]
        if wildcards and own.host not in wildcards:
            sys.stderr.write(
                f"warning: {name} would listen on {own}, which accepts no connection to {public}; write {wildcards[0]} "
                f"in {VARIABLE}, unless a proxy translates between IPv4 and IPv6\n"
            )
            return


def main(name: str, files: str, installed_files: str | None = None) -> None:
    """Check the addresses of the node `name`."""
    folder = Path(files)
    addresses = list_addresses(folder, name, os.environ)
    if installed_files is None:
        check_new_node(name, addresses, folder)
    else:
        check_known_node(name, addresses, folder, list_announced(Path(installed_files), name))
    warn_of_wrong_family(name, addresses, list_announced(folder, name))


if __name__ == "__main__":
    main(*sys.argv[1:])
