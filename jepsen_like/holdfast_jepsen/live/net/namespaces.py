"""A `Network` of Linux network namespaces joined by a bridge, which injects faults below the kernel's TCP.

    hub (this process, the clients)   10.199.0.1   bridge br0
    n1, n2, ...                       10.199.0.11, .12, ...   eth0, a veth into the bridge

* The host's network is untouched: all addresses are in namespaces that the run creates and deletes. The next run removes the
  namespaces of a killed run.
* Neighbour table entries are static. To cut the link a -> b, a's entry for b is set to an unused MAC address. Packets are then
  dropped silently in that direction only, also on open connections. This needs only iproute2.
* Delay uses `tc netem`, or a bandwidth limit (`tc tbf`) if the kernel lacks netem. Packet loss uses netem or iptables.

Needs root, `ip` and `tc`.
"""

from __future__ import annotations

import json
import os
import shutil
import socket
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self

from holdfast_jepsen.live.net.network import CLIENTS, Link, Unavailable
from holdfast_jepsen.live.processes import poll, run_command

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

PREFIX: Final = "holdfast-jepsen-"
"""The prefix of namespace names, which the run's process id follows."""
NETWORK: Final = "10.199.0."
HTTP_PORT, RAFT_PORT, PROBE_PORT = 7601, 7701, 7801
UNUSED_MAC_ADDRESS: Final = "02:00:00:00:ff:ff"
PROBE_TIMEOUT_SECONDS: Final = 0.3
"""The time after which a probe counts as dropped."""
BANDWIDTH_LIMIT: Final = ("tbf", "rate", "24kbit", "burst", "1600", "limit", "30000")
"""The `tc` bandwidth limit that replaces netem's delay. One or two heartbeats saturate it, and delays reach seconds."""
BANDWIDTH_LIMIT_DESCRIPTION: Final = "sent over a link of 24 kbit/s"
"""The description of `BANDWIDTH_LIMIT` in reports."""
RUN_NETNS: Final = Path("/run/netns")


class NamespaceNetwork:
    """A `Network` with one network namespace for each node and one for the clients."""

    kind = "namespaces"

    def __init__(self, names: Sequence[str]) -> None:
        self._names = tuple(names)
        self._host_numbers = {CLIENTS: 1, **{name: 11 + n for n, name in enumerate(names)}}
        self._original_namespace = -1
        self._probes: dict[str, socket.socket] = {}
        self._has_netem = False

    # Setting up and taking down.

    async def __aenter__(self) -> Self:
        _remove_leftovers()
        self._original_namespace = os.open("/proc/self/ns/net", os.O_RDONLY)
        try:
            self._build()
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        for probe in self._probes.values():
            probe.close()
        _set_namespace(self._original_namespace)
        os.close(self._original_namespace)
        for name in self._host_numbers:
            _remove(self._namespace(name))

    def _build(self) -> None:
        hub = self._namespace(CLIENTS)
        for name in self._host_numbers:
            _ip("netns", "add", self._namespace(name))
        _ip("-n", hub, "link", "add", "br0", "type", "bridge")
        for name in self._names:
            _ip("-n", hub, "link", "add", f"to-{name}", "type", "veth",
                "peer", "name", "eth0", "netns", self._namespace(name))  # fmt: skip
            _ip("-n", hub, "link", "set", f"to-{name}", "master", "br0", "up")
        for name in self._host_numbers:
            inside, device = self._namespace(name), self._device(name)
            _ip("-n", inside, "link", "set", device, "address", self._mac_address(name))
            _ip("-n", inside, "address", "add", f"{self._host(name)}/24", "dev", device)
            for up in ("lo", device):
                _ip("-n", inside, "link", "set", up, "up")
        for name in self._host_numbers:
            self._set_neighbour_entries(
                [(name, other) for other in self._host_numbers if other != name], None
            )
            self._enter(name)
            self._probes[name] = probe = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
            probe.setblocking(False)
            probe.bind((self._host(name), PROBE_PORT))
        self._enter(CLIENTS)
        self._has_netem = _tc(self._namespace(CLIENTS), "add", "lo", "netem", "delay", "1ms")
        _tc(self._namespace(CLIENTS), "del", "lo")

    def _enter(self, name: str) -> None:
        """Move this thread, and the processes that it starts later, into the namespace of `name`."""
        with (RUN_NETNS / self._namespace(name)).open("rb", buffering=0) as inside:
            _set_namespace(inside.fileno())

    # The Network interface.

    def addresses(self, reader: str) -> Mapping[str, tuple[str, str]]:
        """Return each node's (HTTP, Raft) addresses for the configuration of node `reader`; all nodes get the same ones."""
        del reader
        return {
            name: (f"{self._host(name)}:{HTTP_PORT}", f"{self._host(name)}:{RAFT_PORT}")
            for name in self._names
        }

    def client_address(self, node: str) -> str:
        """Return the host:port at which clients reach `node`."""
        return f"{self._host(node)}:{HTTP_PORT}"

    def command_prefix(self, node: str) -> Sequence[str]:
        """Return the command prefix that runs a program in the node's namespace."""
        return "ip", "netns", "exec", self._namespace(node)

    def unsupported_faults(self) -> dict[str, str]:
        """Return the fault kinds that this kernel cannot inject, each with the reason."""
        if self._has_netem or shutil.which("iptables") is not None:
            return {}
        return {"loss": "loss needs tc netem in the kernel, or iptables; here is neither"}

    async def cut(self, links: Sequence[Link]) -> None:
        """Silently drop all packets on the given directed links."""
        self._set_neighbour_entries(links, UNUSED_MAC_ADDRESS)

    async def heal(self, links: Sequence[Link]) -> None:
        """Restore packet delivery on the given links."""
        self._set_neighbour_entries(links, None)

    async def set_delay(self, node: str, milliseconds: int) -> str:
        """Delay the node's outgoing packets by about `milliseconds` (0 ends the delay), and return a description for the report."""
        inside, description = self._namespace(node), f"sent {milliseconds} ms late"
        if milliseconds == 0:
            _tc(inside, "del", "eth0")
        elif self._has_netem:
            spread = f"{max(milliseconds // 2, 1)}ms"
            _tc(inside, "replace", "eth0", "netem", "delay", f"{milliseconds}ms", spread)
        else:
            _tc(inside, "replace", "eth0", *BANDWIDTH_LIMIT)
            description = BANDWIDTH_LIMIT_DESCRIPTION
        return description

    async def set_loss(self, node: str, percent: int) -> str:
        """Drop `percent` of the node's outgoing packets (0 ends the loss), and return a description for the report."""
        inside, description = self._namespace(node), f"{percent} % of what is sent is lost"
        if self._has_netem:
            changed = ("replace", "eth0", "netem", "loss", f"{percent}%")
            _tc(inside, *(changed if percent else ("del", "eth0")))
            return description
        rule = ["-m", "statistic", "--mode", "random", "--probability", f"{percent / 100:.2f}"]
        change = ["-A", "OUTPUT", *rule, "-j", "DROP"] if percent else ["-F", "OUTPUT"]
        run_command(*self.command_prefix(node), "iptables", "-w", *change)
        return description

    async def probe_link(self, link: Link) -> bool:
        """Send a UDP test packet over the link, and return whether it arrives in time."""
        sender, receiver = link
        _drain(inbox := self._probes[receiver])
        self._probes[sender].sendto(sender.encode(), (self._host(receiver), PROBE_PORT))
        return await poll(lambda: sender.encode() in _drain(inbox), PROBE_TIMEOUT_SECONDS, 0.01)

    async def count_impaired(self, node: str) -> int:
        """Return the number of the node's packets that the current queueing discipline or iptables rule delayed or dropped."""
        inside = self._namespace(node)
        qdiscs = run_command("tc", "-n", inside, "-s", "-j", "qdisc", "show", "dev", "eth0")
        queues = [each for each in json.loads(qdiscs) if each["kind"] in ("netem", "tbf")]
        count = sum(each[_impairment_counter(each)] for each in queues)
        if not queues and shutil.which("iptables") is not None:
            listed = run_command(*self.command_prefix(node), "iptables", "-w", "-nvxL", "OUTPUT")
            count = sum(int(line.split()[0]) for line in listed.splitlines() if " DROP " in line)
        return int(count)

    # Helpers.

    def _set_neighbour_entries(self, links: Sequence[Link], hardware: str | None) -> None:
        """Set each sender's neighbour entry for its receiver to the MAC address `hardware`, or to the real one if None."""
        for sender, receiver in links:
            _ip("-n", self._namespace(sender), "neigh", "replace", self._host(receiver),
                "lladdr", hardware or self._mac_address(receiver),
                "dev", self._device(sender), "nud", "permanent")  # fmt: skip

    def _namespace(self, name: str) -> str:
        return f"{PREFIX}{os.getpid()}-{name}"

    def _host(self, name: str) -> str:
        return f"{NETWORK}{self._host_numbers[name]}"

    def _mac_address(self, name: str) -> str:
        return f"02:00:00:00:00:{self._host_numbers[name]:02x}"

    @staticmethod
    def _device(name: str) -> str:
        return "br0" if name == CLIENTS else "eth0"


def unavailable_reason() -> str | None:
    """Return why this machine cannot create network namespaces, or None if it can."""
    if os.geteuid() != 0:
        return "not root"
    for tool in ("ip", "tc"):
        if shutil.which(tool) is None:
            return f"no `{tool}` (iproute2)"
    trial = f"{PREFIX}{os.getpid()}-trial"
    try:
        _ip("netns", "add", trial)
        _ip("-n", trial, "link", "add", "veth-a", "type", "veth", "peer", "name", "veth-b")
        _ip("-n", trial, "link", "add", "br0", "type", "bridge")
    except Unavailable as error:
        return str(error)
    finally:
        _remove(trial)
    return None


def _impairment_counter(queue: Mapping[str, Any]) -> str:
    """Return the name of the counter of delayed or dropped packets for a queueing discipline in `tc -s -j` output."""
    if queue["kind"] == "tbf":
        return "overlimits"
    return "drops" if "loss-random" in queue["options"] else "packets"


def _remove_leftovers() -> None:
    """Delete the namespaces of earlier runs whose process no longer exists."""
    for path in RUN_NETNS.glob(f"{PREFIX}*"):
        owner = path.name.removeprefix(PREFIX).split("-")[0]
        if owner.isdigit() and not Path("/proc", owner).exists():
            _remove(path.name)


def _remove(namespace: str) -> None:
    if (RUN_NETNS / namespace).exists():
        _ip("netns", "delete", namespace)


def _set_namespace(descriptor: int) -> None:
    os.setns(descriptor, os.CLONE_NEWNET)


def _drain(probe: socket.socket) -> list[bytes]:
    got = []
    while True:
        try:
            got.append(probe.recv(64))
        except BlockingIOError:
            return got


def _ip(*words: str) -> None:
    run_command("ip", *words)


def _tc(namespace: str, change: str, device: str, *queue: str) -> bool:
    """Change a device's queueing discipline. Return False if the kernel lacks that discipline, or there is none to delete."""
    words = ("tc", "-n", namespace, "qdisc", change, "dev", device, "root", *queue)
    return subprocess.run(words, capture_output=True, check=False).returncode == 0  # noqa: S603 - our own arguments
