"""Tests of a node's readiness, watchdog and stopping notifications to systemd, received on a real socket."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import signal
import socket
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from holdfast.table.limits.definitions import Limits
from holdfast_coordinator.local_cluster import find_free_ports
from holdfast_coordinator.node.node import Node
from holdfast_coordinator.process.service_manager import PINGS_PER_WATCHDOG, SystemdNotifier
from holdfast_jepsen.doubles.scripted_engine import ScriptedLog

if TYPE_CHECKING:
    from collections.abc import Iterator

HEARD_WITHIN_SECONDS = 60.0
"""A word comes at once or after a part of the watchdog's time; a node process needs seconds to start on a busy machine."""


class Manager:
    """A stand-in for systemd that receives notifications on a datagram socket."""

    def __init__(self, address: str) -> None:
        self.address = address
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind("\0" + address[1:] if address[0] == "@" else address)
        self._socket.setblocking(False)

    async def hear(self) -> dict[str, str]:
        """Receive the next notification, and return its fields as a dictionary."""
        async with asyncio.timeout(HEARD_WITHIN_SECONDS):
            data = await asyncio.get_running_loop().sock_recv(self._socket, 4096)
        return dict(line.split("=", 1) for line in data.decode().splitlines())

    async def hear_until(self, word: str) -> dict[str, str]:
        while word not in (heard := await self.hear()):
            pass
        return heard

    def close(self) -> None:
        self._socket.close()


@pytest.fixture
def manager(tmp_path: Path) -> Iterator[Manager]:
    manager = Manager(str(tmp_path / "notify"))
    with contextlib.closing(manager):
        yield manager


def test_notify_variables_are_removed_from_child_environment() -> None:
    """A node's child processes, such as the one that takes a snapshot, must not send notifications to systemd."""
    environ = {
        "NOTIFY_SOCKET": "/run/n",
        "WATCHDOG_USEC": "30000000",
        "WATCHDOG_PID": "7",
        "HOME": "/",
    }
    assert SystemdNotifier.from_environment(environ, 7).ping_seconds == 30 / PINGS_PER_WATCHDOG
    assert environ == {"HOME": "/"}


@pytest.mark.parametrize(
    "environ",
    [
        {},
        {"WATCHDOG_USEC": "30000000"},
        {"NOTIFY_SOCKET": "/run/n"},
        {"NOTIFY_SOCKET": "/run/n", "WATCHDOG_USEC": "0"},
        {"NOTIFY_SOCKET": "/run/n", "WATCHDOG_USEC": "soon"},
        {"NOTIFY_SOCKET": "/run/n", "WATCHDOG_USEC": "30000000", "WATCHDOG_PID": "8"},
    ],
)
def test_watchdog_is_disabled_unless_configured_for_this_process(environ: dict[str, str]) -> None:
    assert SystemdNotifier.from_environment(environ, 7).ping_seconds is None


async def test_watchdog_is_pinged_only_while_node_is_healthy(manager: Manager) -> None:
    """A node must stop pinging systemd's watchdog while it is unhealthy, and resume when it recovers.

    The test changes the node's status text constantly, so that systemd keeps getting messages which must lack the ping.
    """
    alive, looks = True, iter(range(1_000_000))
    told = SystemdNotifier(manager.address, watchdog_seconds=0.03)
    told.notify_ready(lambda: alive, lambda: f"look {next(looks)}")
    assert await manager.hear() == {"READY": "1", "STATUS": "look 0"}
    assert (await manager.hear())["WATCHDOG"] == "1"
    alive = False
    heard = [await manager.hear() for _ in range(20)]
    assert [list(words) for words in heard[-10:]] == [
        ["STATUS"]
    ] * 10  # the first were on their way
    alive = True
    assert await manager.hear_until("WATCHDOG")
    told.notify_stopping()
    assert (await manager.hear_until("STOPPING"))["STOPPING"] == "1"
    assert told._timer is None, "nothing is told after the end"


async def test_notifier_supports_abstract_socket_address() -> None:
    """A node must be able to notify systemd at an abstract socket address, where a leading `@` stands for a null byte."""
    with contextlib.closing(Manager(f"@holdfast-test-{os.getpid()}")) as manager:
        SystemdNotifier(manager.address).notify_stopping()
        assert "STOPPING" in await manager.hear()


async def test_missing_or_full_notify_socket_neither_raises_nor_blocks(tmp_path: Path) -> None:
    SystemdNotifier(str(tmp_path / "none")).notify_stopping()
    with contextlib.closing(Manager(str(tmp_path / "deaf"))) as deaf:
        told = SystemdNotifier(deaf.address)
        for _ in range(10_000):
            told.notify_stopping()


async def test_systemd_status_is_truncated_to_one_line(manager: Manager) -> None:
    """A node must send its status text to systemd as one line, or systemd would read the next line as another field."""
    SystemdNotifier(manager.address).notify_ready(lambda: True, lambda: "x\nWATCHDOG=1 " * 100)
    heard = await manager.hear()
    assert set(heard) == {"READY", "STATUS"}
    assert len(heard["STATUS"]) == 200


async def test_liveness_check_fails_after_the_nodes_periodic_timer_stops_firing() -> None:
    """A node must fail its liveness check if an error has stopped its periodic timer.

    Its event loop would keep running, but requests that wait for a lock would never time out.
    """
    log = ScriptedLog()
    node = Node(
        "n1", lambda node: log.attach_host("n1", node), clock_ns=lambda: 0, limits=Limits(), cluster="c",
        members={"n1": ("h", "r")}, session_ref_key=b"",
    )  # fmt: skip
    assert not node.is_housekeeping_alive
    await node.start()
    assert node.is_housekeeping_alive
    assert node._housekeeping is not None
    died_at = asyncio.get_running_loop().time() - 60
    node._housekeeping.cancel()
    node._housekeeping = asyncio.get_running_loop().call_at(died_at, lambda: None)
    assert not node.is_housekeeping_alive
    await node.stop()


@pytest.mark.timeout(240)
@pytest.mark.usefixtures("node_processes")
async def test_real_node_sends_ready_watchdog_and_stopping_notifications_to_systemd(
    tmp_path: Path, manager: Manager
) -> None:
    http, raft = find_free_ports(2)
    (tmp_path / "cluster.yml").write_text(
        "cluster: c\ndata_dir: data\nnodes:\n"
        f"  - {{name: n1, http: '127.0.0.1:{http}', raft: '127.0.0.1:{raft}'}}\n"
    )
    environ = {**os.environ, "NOTIFY_SOCKET": manager.address, "WATCHDOG_USEC": "600000"}
    node = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "holdfast", "serve", "--bootstrap", "--node", "n1",
        "--config", str(tmp_path / "cluster.yml"),
        env=environ, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    try:
        assert (await manager.hear())["READY"] == "1"
        _, writer = await asyncio.open_connection("127.0.0.1", http)
        writer.close()
        while "serving" not in (await manager.hear_until("STATUS"))["STATUS"]:
            pass
        assert (await manager.hear_until("WATCHDOG"))["WATCHDOG"] == "1"
        node.send_signal(signal.SIGTERM)
        assert (await manager.hear_until("STOPPING"))["STOPPING"] == "1"
        _, log = await node.communicate()
        assert node.returncode == 0
        lines = [json.loads(line) for line in log.splitlines() if line.startswith(b"{")]
        events = [line["event"] for line in lines]
        for before, after in itertools.pairwise(("serving", "ready", "stopping", "stopped")):
            assert events.index(before) < events.index(after)
        assert {line["node"] for line in lines} == {"n1"}
        assert lines[events.index("stopping")]["reason"] == "SIGTERM"
        assert lines[events.index("leader_elected")]["leader"] == "n1"
    finally:
        if node.returncode is None:
            node.kill()
            await node.wait()
