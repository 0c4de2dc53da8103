"""What an operator asks of the cluster at any node: another leader, a replaced disk. The leader does it, this node or another.

Rule: what was not seen in time is reported as unknown, and never as a refusal. Asking again does nothing twice.

Not known here: changes of members (`member_changes`), and the rules by which a leader decides (`leadership_transfer`, `admission`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast_coordinator.raft.core.messages import AdmitRequest, LeadershipTransferRequest
from holdfast_coordinator.raft.errors import AdminRefused

if TYPE_CHECKING:
    from holdfast_coordinator.raft.membership.operator_port import AskedNode
    from holdfast_coordinator.raft.membership.peers import PeerBook

STEP_DOWN_SECONDS = 2.0
"""How long an operator who asked for another leader waits for it: a leadership transfer, or else one election."""

ADMIT_SECONDS = 3.0
"""How long an operator who replaces a node waits for a majority to have it in their logs."""


class OperatorCalls:
    """Of one engine."""

    def __init__(self, node: AskedNode) -> None:
        self._node = node

    async def step_down(self) -> str:
        """Have the leader transfer its leadership; the new leader's name. What callers want meanwhile waits; nothing is refused for
        it. Raises `AdminRefused`."""
        kernel = self._node.kernel()
        before = None if kernel is None else kernel.leader
        if kernel is None or before is None:
            raise AdminRefused("no_leader", "there is no leader that could step down")
        if kernel.is_leader:
            if not kernel.transfer_leadership():
                raise AdminRefused("conflict", "no other node is connected that could lead")
        elif not self._node.send(before, LeadershipTransferRequest(kernel.term)):
            raise AdminRefused("no_leader", f"the leader, {before}, cannot be reached")
        self._node.wake()
        if not await self._node.until(
            lambda: self._leader not in (None, before), STEP_DOWN_SECONDS
        ):
            raise AdminRefused("unknown", f"{before} was asked, but no other leader was seen yet")
        return self._leader or ""

    async def leave_leadership(self, seconds: float) -> bool:
        """Before this node stops: transfer its leadership, if it leads. Whether another leads, or may; False after so many
        seconds, or if there is nobody."""
        kernel = self._node.kernel()
        if kernel is None or not kernel.is_leader:
            return True
        if not kernel.transfer_leadership():
            return False
        self._node.wake()

        def is_over() -> bool:
            return (
                self._leader not in (None, kernel.config.node)
                or not kernel.is_transferring_leadership
            )

        return await self._node.until(is_over, seconds) and not kernel.is_leader

    async def replace_node(
        self, name: str, book: PeerBook | None, connected: frozenset[str]
    ) -> None:
        """Admit the data directory with which `name` has come, in place of the one that the cluster knows
        (D37); returns when this node has applied it. Raises `AdminRefused`."""
        kernel = self._node.kernel()
        leader = None if kernel is None else kernel.leader
        if kernel is None or book is None or leader is None:
            raise AdminRefused("no_leader", "there is no leader that could admit it")
        node = kernel.config.node
        if name == node or name in connected:
            raise AdminRefused(
                "conflict",
                f"{name} runs with the data directory that the cluster knows; there is nothing to replace",
            )
        directory = book.refused.get(name)
        if directory is None:
            raise AdminRefused(
                "conflict",
                f"{name} has not come with another data directory since {node} was started; start "
                f"{name} with its new directory first, then ask again",
            )
        if not kernel.propose_admission(name, directory):
            if kernel.is_leader:
                detail = "the members of the cluster are being changed; ask again in a moment"
                raise AdminRefused("conflict", detail)
            if not self._node.send(leader, AdmitRequest(name, directory)):
                raise AdminRefused("no_leader", f"the leader, {leader}, cannot be reached")
        self._node.wake()

        def is_admitted() -> bool:
            known = book.known.get(name)
            return known is not None and known.directory == directory

        if not await self._node.until(is_admitted, ADMIT_SECONDS):
            raise AdminRefused(
                "unknown",
                f"{name} is not admitted yet: that needs a majority without it. Ask again in a moment",
            )

    @property
    def _leader(self) -> str | None:
        kernel = self._node.kernel()
        return None if kernel is None else kernel.leader
