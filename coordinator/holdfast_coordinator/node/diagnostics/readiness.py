"""Human-readable descriptions of a node's readiness, for logs, the service manager and callers.

`Node.is_ready` makes the decision. Each change is logged once.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

import structlog

from holdfast_coordinator.node.types import BELOW_SERVED_LEVEL
from holdfast_coordinator.raft.membership.peers import NEW_DIRECTORY, explain_refusal
from holdfast_coordinator.raft.ports import REPLAYING
from holdfast_coordinator.raft.snapshot.repair import WAITING_FOR_COPY

if TYPE_CHECKING:
    from holdfast_coordinator.node.types import NodePort

log = structlog.get_logger("holdfast.readiness")


def why_not_ready(node: NodePort) -> str | None:
    """Return why the node is not ready, or None."""
    if node.is_ready:
        return None
    status = node.status()
    if (verdict := status.storage.refused_directories.get(status.node)) is not None:
        return explain_refusal(status.node, verdict)
    if status.storage.is_without_cluster:
        return explain_refusal(status.node, NEW_DIRECTORY)
    if (damage := status.storage.damage) is not None:
        fetching = status.storage.transfer or "fetching a copy from the leader"
        return f"{damage}; {WAITING_FOR_COPY if status.storage.is_waiting_for_copy else fetching}"
    if status.is_paused:
        return "paused until its snapshots have caught up; see `holdfast doctor`"
    if status.leader is None:
        unreachable = [each.name for each in status.nodes if each.state == "unreachable"]
        suffix = f"; not connected: {', '.join(sorted(unreachable))}" if unreachable else ""
        return f"no leader is known{suffix}"
    if status.storage.transfer is not None:
        return status.storage.transfer
    lag_ms = node.lag_ms
    if lag_ms is None:
        return f"{REPLAYING}: {status.applied_index} entries applied, {status.commit_index} known to be committed"
    if not node.is_at_served_level:
        return BELOW_SERVED_LEVEL
    return f"behind the leader's commit index for {lag_ms} ms"


def format_status_line(node: NodePort) -> str:
    """Describe the node's state in one line, such as `leader in term 7, serving`."""
    status = node.status()
    role = (
        "leader"
        if status.leader == status.node
        else f"follower of {status.leader or 'an unknown leader'}"
    )
    why = why_not_ready(node)
    return f"{role} in term {status.term}, {'serving' if why is None else f'not ready: {why}'}"


POLL_INTERVAL_SECONDS: Final = 0.25
"""The interval between readiness checks, equal to the node's housekeeping interval."""


class ReadinessLog:
    """A poller that logs each change in a node's readiness."""

    def __init__(self, node: NodePort) -> None:
        self._node = node
        self._was_ready: bool | None = None
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Check the node's readiness now and then periodically."""
        self.log_if_changed()
        self._timer = asyncio.get_running_loop().call_later(POLL_INTERVAL_SECONDS, self.start)

    def stop(self) -> None:
        """Stop the periodic readiness checks."""
        if self._timer is not None:
            self._timer.cancel()

    def log_if_changed(self) -> None:
        """Log the node's readiness if it changed since the last check. So `not_ready` has only the first of several reasons."""
        ready = self._node.is_ready
        if ready == self._was_ready:
            return
        is_starting = self._was_ready is None
        self._was_ready = ready
        name = self._node.status().node
        if ready:
            log.info("ready", node=name)
        elif is_starting:
            log.info("not_ready", node=name, reason=why_not_ready(self._node))
        else:
            log.warning("not_ready", node=name, reason=why_not_ready(self._node))
