"""A change of members as an operator asks for it, at any node. The leader decides by the rules of `membership`.

    asked node -> leader   ChangeRequest, or a call if it leads itself
    leader -> asked node   ChangeAnswer: a refusal with its reason, or that the entry stands in its log
    asked node             waits until that entry is committed in its own log

Rule: if the result was not seen, it is reported as unknown, and never as a refusal. Asking again does nothing twice.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from holdfast_coordinator.raft.core.messages import ChangeRequest
from holdfast_coordinator.raft.errors import AdminRefused

if TYPE_CHECKING:
    from typing import Any

    from holdfast_coordinator.raft.core.kernel import Kernel
    from holdfast_coordinator.raft.membership.configuration import Member
    from holdfast_coordinator.raft.membership.operator_port import AskedNode

CHANGE_SECONDS = 3.0
"""How long an operator waits for a majority to have the change in their logs."""


class MemberChanges:
    """Of one engine."""

    def __init__(self, node: AskedNode) -> None:
        self._node = node
        self._asked = 0

    async def change(self, member: Member, *, adds: bool) -> None:
        """Returns when the entry is committed, as far as this node knows. Raises `AdminRefused`."""
        kernel = self._node.kernel()
        if kernel is None or kernel.leader is None:
            raise AdminRefused("no_leader", "there is no leader that could change the members")
        if kernel.is_leader:
            kernel.change_members(adds=adds, member=member)
            self._node.wake()
        else:
            await self._ask(kernel, kernel.leader, member, adds=adds)

        def is_done() -> bool:
            configuration = kernel.configuration
            is_there = configuration.member(member.name) is not None
            return is_there == adds and configuration.index <= kernel.applied_index

        if not await self._node.until(is_done, CHANGE_SECONDS):
            what = "added" if adds else "removed"
            raise AdminRefused(
                "unknown",
                f"{member.name} is not seen to be {what} yet; look at the members, ask again",
            )

    async def _ask(self, kernel: Kernel, leader: str, member: Member, *, adds: bool) -> None:
        self._asked += 1
        number = self._asked
        if not self._node.send(leader, ChangeRequest(number, adds, member)):
            raise AdminRefused("no_leader", f"the leader, {leader}, cannot be reached")
        kernel.answers[number] = None
        try:
            if not await self._node.until(
                lambda: kernel.answers[number] is not None, CHANGE_SECONDS
            ):
                raise AdminRefused(
                    "unknown", f"{leader} was asked, and did not say what came of it"
                )
            answer = kernel.answers[number]
        finally:
            del kernel.answers[number]
        if answer is not None and answer.code:
            raise AdminRefused(cast("Any", answer.code), answer.detail)
