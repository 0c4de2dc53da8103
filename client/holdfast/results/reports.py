"""The diagnostic report of a node (`GET /v1/cluster/node`), used by `holdfast status` and `holdfast doctor`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any


@dataclass(frozen=True, slots=True)
class NodeReport:
    """The diagnostic report of one node.

    Attributes:
        node: The name of the node.
        version: The Holdfast version that it runs.
        leader: The name of the leader, or None if the node knows none or is disconnected from it.
        ready: Whether the node is ready to serve requests.
        asked_at: The client's clock when the request was sent, in seconds.
        answered_at: The client's clock when the response arrived, in seconds.
        raw: The decoded response body, as described in openapi.yaml.
    """

    node: str
    version: str
    leader: str | None
    ready: bool
    clock: float
    """The node's monotonic clock in seconds. Only differences between readings are meaningful."""
    asked_at: float
    answered_at: float
    raw: Mapping[str, Any] = field(repr=False, compare=False)


def parse_node_report(raw: Mapping[str, Any], asked_at: float, answered_at: float) -> NodeReport:
    """Parse a node's diagnostic report, adding the times of the request and the response."""
    node, leader = str(raw["node"]), raw["leader"]
    # A disconnected node still names the last leader that it knows, until there is another.
    connected = {node, *(peer["name"] for peer in raw["peers"] if peer["connected"])}
    return NodeReport(
        node=node,
        version=str(raw["version"]),
        leader=leader if leader in connected else None,
        ready=bool(raw["ready"]),
        clock=int(raw["clock_us"]) / 1e6,
        asked_at=asked_at,
        answered_at=answered_at,
        raw=raw,
    )
