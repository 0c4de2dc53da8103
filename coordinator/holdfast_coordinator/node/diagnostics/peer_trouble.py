"""The counts of a node's trouble with its peers, for metrics.

Every known reason is listed, with 0 if it has not occurred, so that an alert sees its first increase.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast_coordinator.raft.transport.peer_connection import TimeoutReason
from holdfast_coordinator.raft.transport.rejections import ADVICE_BY_REASON

if TYPE_CHECKING:
    from holdfast_coordinator.node.types import ClusterStatus


def count_rejections(status: ClusterStatus) -> dict[str, int]:
    """Return the number of rejected frames and connections of peers, by reason."""
    return {**dict.fromkeys(ADVICE_BY_REASON, 0), **status.rejected}


def count_timeouts(status: ClusterStatus) -> dict[str, int]:
    """Return the number of peer connections that timed out, by reason."""
    return {**{reason.value: 0 for reason in TimeoutReason}, **status.timed_out}
