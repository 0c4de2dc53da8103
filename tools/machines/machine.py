"""Machines with systemd as PID 1, on a private network without a route to anywhere else.

A machine is a set of namespaces on the host's kernel. Its disk is an overlay on a base file system, which is only read.

The machines use only version 2 of control groups. That is tested on a host with the hybrid layout, but not with the unified one.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from long_runs import CheckFailed, log

from machines.host import ControlGroup, Host, wait_until

ADDRESSES: Final = {
    "a": "10.77.0.1",
    "b": "10.77.0.2",
    "c": "10.77.0.3",
    "d": "10.77.0.4",
    "operator": "10.77.0.5",
}
"""The machines, which know each other as NAME.example."""
BEHIND_NAT: Final = "d"
"""This machine's address belongs to a router, which forwards every port to it, but not the machine's own connections."""
PRIVATE_ADDRESS: Final = "10.78.0.2"
ROUTER_ADDRESS: Final = "10.78.0.1"
NAT_RULES: Final = f"""
    add table ip nat
    add chain ip nat inward {{ type nat hook prerouting priority -100; }}
    add chain ip nat outward {{ type nat hook postrouting priority 100; }}
    add rule ip nat inward iifname eth0 dnat to {PRIVATE_ADDRESS}
    add rule ip nat outward oifname eth0 snat to {ADDRESSES[BEHIND_NAT]}
"""
BOOT_SCRIPT: Final = Path(__file__).with_name("boot.sh")
NAMESPACES: Final = ("--mount", "--uts", "--ipc", "--pid", "--cgroup")
ENVIRONMENT: Final = ("HOME=/root", "LANG=C.UTF-8", "PATH=/usr/local/bin:/usr/sbin:/usr/bin")
UMASK: Final = "027"
"""The umask of every command, as on a hardened machine: other users cannot read new files."""


class Machine:
    """One machine, which is off until `boot` is called."""

    def __init__(self, name: str, host: Host, base: Path, network_namespace: str) -> None:
        self.name = name
        self._host = host
        self._base = base
        self._network_namespace = network_namespace
        self._disk = host.folder / name
        self._system: _System | None = None

    @property
    def is_on(self) -> bool:
        return self._system is not None and self._system.is_running()

    def boot(self) -> None:
        """Switch the machine on, and wait until systemd has started all units."""
        log(f"{self.name}: boots")
        if not self._disk.exists():
            self._create_disk()
        self._system = _System(
            ControlGroup(self._host.group.path / self.name),
            self._network_namespace,
            self._disk / "console",
            ["sh", BOOT_SCRIPT, self._base, self._disk, self._host.share],
        )
        wait_until(f"{self.name} has booted", self._has_booted)

    def reboot(self) -> None:
        """Shut the machine down in order, and boot it again."""
        self._require_system().shut_down()
        self.boot()

    def destroy(self) -> None:
        """Kill all processes at once, and discard the disk. The next boot is that of a bare machine."""
        log(f"{self.name}: is lost")
        self._require_system().kill()
        shutil.rmtree(self._disk)

    @contextlib.contextmanager
    def remove_address(self) -> Iterator[None]:
        """Take the machine's address away during the block, as if it had floated to another machine."""
        command = ("ip", "-n", self._network_namespace, "address")
        address = (f"{ADDRESSES[self.name]}/24", "dev", "eth0")
        self._host.run(*command, "delete", *address)
        yield
        self._host.run(*command, "add", *address)

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        """Run shell commands as root in /root, up to the first one that fails."""
        return self._require_system().run(f"cd; umask {UMASK}; {script}")

    def succeeds(self, script: str) -> bool:
        return self.attempt(script).returncode == 0

    def run(self, script: str) -> str:
        """Run shell commands and return their output. Raise `CheckFailed` if one fails."""
        result = self.attempt(script)
        if result.returncode != 0:
            raise CheckFailed(
                f"`{script}` on {self.name} exited with {result.returncode}:\n{result.stdout}"
            )
        return result.stdout.strip()

    def _require_system(self) -> _System:
        if self._system is None:
            raise CheckFailed(f"{self.name} was never booted")
        if not self._system.is_running():
            console = (self._disk / "console").read_text(errors="replace")
            raise CheckFailed(f"{self.name} is off. Its console shows:\n{console}")
        return self._system

    def _has_booted(self) -> bool:
        if not self._require_system().has_started_systemd():
            return False
        return self.attempt("systemctl is-system-running").stdout.strip() in ("running", "degraded")

    def _create_disk(self) -> None:
        for folder in ("upper/etc", "work", "root"):
            (self._disk / folder).mkdir(parents=True)
        hosts = "".join(f"{address} {name}.example {name}\n" for name, address in ADDRESSES.items())
        files = {
            "hostname": f"{self.name}\n",
            "hosts": f"127.0.0.1 localhost\n{hosts}",
            "machine-id": "",
            "resolv.conf": "",
            "pip.conf": "[global]\nno-index = true\nfind-links = /share/index\n",
        }
        for name, content in files.items():
            (self._disk / "upper/etc" / name).write_text(content)


class _System:
    """The processes of a machine, from one boot until it is switched off."""

    def __init__(
        self, group: ControlGroup, network_namespace: str, console: Path, init: list[str | Path]
    ) -> None:
        self._group = group
        self._logins = ControlGroup(group.path / "logins")
        command = group.wrap(
            *("setpriv", "--pdeathsig", "KILL"),  # in case this program is killed
            *("nsenter", f"--net=/run/netns/{network_namespace}"),
            *("unshare", *NAMESPACES, "--kill-child"),
            *init,
        )
        with console.open("w") as log_file:
            self._unshare = subprocess.Popen(  # noqa: S603 - a fixed command
                command,
                stdin=subprocess.DEVNULL,
                stdout=log_file,
                stderr=log_file,
                start_new_session=True,
            )

    def is_running(self) -> bool:
        return self._unshare.poll() is None

    def has_started_systemd(self) -> bool:
        """Return whether systemd runs. Until then, a command could still see the host's files."""
        return self._find_systemd() is not None

    def run(self, script: str) -> subprocess.CompletedProcess[str]:
        return self._logins.run(
            *("nsenter", f"--target={self._require_systemd()}", "--net", *NAMESPACES),
            *("env", "-i", *ENVIRONMENT),
            *("bash", "-e", "-o", "pipefail", "-c", script),
        )

    def shut_down(self) -> None:
        os.kill(self._require_systemd(), signal.SIGRTMIN + 4)  # starts poweroff.target
        wait_until("the machine has shut down", self._group.is_empty)
        self.kill()

    def kill(self) -> None:
        self._group.remove()
        self._unshare.wait()

    def _require_systemd(self) -> int:
        pid = self._find_systemd()
        if pid is None:
            raise CheckFailed(f"no systemd runs in {self._group.path}")
        return pid

    def _find_systemd(self) -> int | None:
        """Return the host's id of the machine's systemd, which is the child of `unshare` that has entered init.scope."""
        members = self._group.path / "init.scope" / "cgroup.procs"
        if not members.exists():
            return None
        for pid in members.read_text().split():
            try:
                status = Path("/proc", pid, "status").read_text()
            except FileNotFoundError, ProcessLookupError:
                continue  # a child of systemd that has just ended
            if f"\nPPid:\t{self._unshare.pid}\n" in status:
                return int(pid)
        return None


def create_machines(host: Host, base: Path) -> dict[str, Machine]:
    """Connect all machines to a bridge in a namespace of its own, and return them by name."""
    switch = host.add_namespace("switch")
    host.run("ip", "-n", switch, "link", "add", "bridge0", "up", "type", "bridge")
    machines = {}
    for name, address in ADDRESSES.items():
        namespace = host.add_namespace(name)
        host.run(
            *("ip", "-n", switch, "link", "add", f"to-{name}", "master", "bridge0", "up"),
            *("type", "veth", "peer", "name", "eth0", "netns", namespace),
        )
        host.run("ip", "-n", namespace, "address", "add", f"{address}/24", "dev", "eth0")
        host.run("ip", "-n", namespace, "link", "set", "eth0", "up")
        if name == BEHIND_NAT:
            namespace = _add_private_network(host, router=namespace)
        machines[name] = Machine(name, host, base, namespace)
    return machines


def _add_private_network(host: Host, router: str) -> str:
    """Make the namespace `router` translate its address for a new namespace, and return the name of that."""
    private = host.add_namespace("private")
    host.run(
        *("ip", "-n", router, "link", "add", "inside", "up"),
        *("type", "veth", "peer", "name", "eth0", "netns", private),
    )
    host.run("ip", "-n", router, "address", "add", f"{ROUTER_ADDRESS}/24", "dev", "inside")
    host.run("ip", "-n", router, "link", "set", "lo", "up")
    host.run("ip", "-n", private, "address", "add", f"{PRIVATE_ADDRESS}/24", "dev", "eth0")
    host.run("ip", "-n", private, "link", "set", "eth0", "up")
    host.run("ip", "-n", private, "route", "add", "default", "via", ROUTER_ADDRESS)
    in_router = ("nsenter", f"--net=/run/netns/{router}")
    host.run(*in_router, "sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward")
    host.run(*in_router, "nft", NAT_RULES)
    return private
