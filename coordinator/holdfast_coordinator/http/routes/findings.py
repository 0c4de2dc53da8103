"""What `holdfast doctor` would say, as far as one node can know it without asking the others.

Rule: pure. What takes two nodes to compare (clocks, settings, versions) is not guessed at, and what is well is not told.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from holdfast.cli.diagnosis import Finding, diagnose
from holdfast.cli.rounds import Round
from holdfast.results.reports import report_of

if TYPE_CHECKING:
    from collections.abc import Mapping

ONE_IS_ENOUGH: Final = frozenset(
    {"majority", "data directory", "lag", "disk", "disk space", "certificates", "done records"}
)
"""The checks that one report decides."""


def findings(report: Mapping[str, Any], now_ms: int) -> list[Finding]:
    """Of the answer of `GET /v1/cluster/node`, the bad first. `now_ms`: Unix milliseconds, for certificates."""
    look = Round((report_of(report, 0.0, 0.0),))
    found = [
        each
        for each in diagnose(look, look, now_ms=now_ms)
        if each.severity != "ok" and each.check in ONE_IS_ENOUGH
    ]
    if look.reports[0].leader is not None:
        return found
    # Seen from here the others are down. They may as well go on without this node.
    rest = [each for each in found if each.check not in ("majority", "lag")]
    return [_alone(report), *rest]


def _alone(report: Mapping[str, Any]) -> Finding:
    node = str(report["node"])
    away = [peer["name"] for peer in report["peers"] if not peer["connected"]]
    seen = "it knows no leader: nothing is granted through this node"
    if not away:
        advice = "an election is under way; if it lasts, look at the nodes' logs"
        return Finding("leader", "bad", (node,), seen, advice)
    advice = (
        f"open the console of {' or '.join(away)}. If the cluster goes on there, mend the network of {node}; "
        "otherwise start the nodes that are down"
    )
    seen = f"{seen}. It does not reach {', '.join(away)}"
    return Finding("leader", "bad", (node,), seen, advice)
