"""Amends a history for sessions that the cluster has created twice.

Once the cluster has forgotten an ended session (`ended_sessions_max`), a late copy of a request can create that session again.
A late copy of an acquire is then granted again, and no client hears of that.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.sim.node.server import SESSION_REF_KEY
from holdfast_jepsen.workload.recorder import session_refs

if TYPE_CHECKING:
    from collections.abc import Mapping

    from holdfast_jepsen.history import History
    from holdfast_jepsen.sim.nodes import Nodes

SESSIONS_PER_RUN_MAX: Final = 5_000
"""More sessions than end in one run. A cluster that remembers this many forgets none."""

session_ref: Final = session_refs(SESSION_REF_KEY)


def may_forget_sessions(cluster: Nodes) -> bool:
    """Return whether the cluster's limit lets it forget an ended session within one run."""
    return cluster.servers[0].settings.limits.ended_sessions_max < SESSIONS_PER_RUN_MAX


def excuse_reuse(history: History, session: str, granted: Mapping[int, tuple[str, ...]]) -> None:
    """Drop the session's leases, which the history cannot tell apart, and let it explain the keys `granted` with each token."""
    ref = session_ref(session)
    history.leases[:] = [each for each in history.leases if each.session != ref]
    _allow_unreported_grants(history, session, granted)


def _allow_unreported_grants(
    history: History, session: str, granted: Mapping[int, tuple[str, ...]]
) -> None:
    """Add an acquire with an unknown outcome for each grant that no worker has received, if the session has asked for its keys."""
    operations, ref = history.operations, session_ref(session)
    asked = [each for each in operations if each.session == ref and each.kind == "acquire"]
    for token in sorted(granted.keys() - {each.token for each in asked}):
        first = next((each for each in asked if each.keys == granted[token]), None)
        if first is not None:
            unknown = replace(first, returned=None, result="unknown", token=0, holders=(), done=0)
            operations.append(unknown)
