"""Tests that a node passes membership changes to its Raft engine."""

from __future__ import annotations

import asyncio

from holdfast.table.formats.levels import HIGHEST_LEVEL
from holdfast.table.limits.definitions import Limits
from holdfast_coordinator.node.node import Node
from holdfast_coordinator.raft.membership.configuration import Member
from holdfast_coordinator.raft.ports import Host
from holdfast_jepsen.doubles.scripted_engine import ScriptedEngine, ScriptedLog

PAIR = ("n1", "n2")


class Engine(ScriptedEngine):
    """A scripted Raft engine that records the requested membership changes in `asked`."""

    def __init__(self, log: ScriptedLog, name: str, host: Host) -> None:
        super().__init__(log, name, host)
        self.asked: list[object] = []

    async def add_member(self, member: Member) -> None:
        self.asked.append(member)

    async def remove_member(self, name: str) -> None:
        self.asked.append(name)

    async def replace_node(self, name: str) -> None:
        self.asked.append(("another disk", name))


class Cluster:
    """Two real nodes on a scripted log, with n1 as the leader."""

    def __init__(self) -> None:
        self.log = ScriptedLog()
        self.engines: dict[str, Engine] = {}
        self.nodes = {name: self._node(name) for name in PAIR}
        self.log.elect("n1")

    def _node(self, name: str) -> Node:
        def attach(node: Node) -> Engine:
            self.engines[name] = self.log.engines[name] = Engine(self.log, name, node)
            return self.engines[name]

        return Node(
            name,
            attach,
            clock_ns=lambda: 10**12,
            limits=Limits(),
            cluster="test",
            members=dict.fromkeys(PAIR, ("http", "raft")),
            session_ref_key=b"test",
        )

    async def settle(self) -> None:
        for _ in range(6):
            await asyncio.sleep(0)
            self.log.deliver_append_and_apply()

    async def set_members(self) -> None:
        """Connect the two nodes so that they exchange their supported format levels."""
        self.nodes["n1"].on_peer_connected("n2")
        self.nodes["n2"].on_peer_connected("n1")
        await self.settle()


async def test_membership_change_is_passed_to_engine_unchanged() -> None:
    cluster = Cluster()
    await cluster.set_members()
    for name, node in cluster.nodes.items():
        assert node.diagnostic_report().format_level == HIGHEST_LEVEL
        await node.add_member("n3", ("there", 7), "http://there:1")
        await node.remove_member("n2")
        await node.admin.replace_node("n1")
        assert cluster.engines[name].asked == [
            Member("n3", ("there", 7), "http://there:1"),
            "n2",
            ("another disk", "n1"),
        ]
