"""The diagnostic report of a node (`GET /v1/cluster/node`), used by `holdfast status` and `holdfast doctor`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from holdfast.protocol.cluster.node_report import NodeReportView
from holdfast.protocol.decoding import decode_response


@dataclass(frozen=True)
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

    @cached_property
    def _view(self) -> NodeReportView:
        return decode_response(self.raw, NodeReportView)


def view_of(report: NodeReport) -> NodeReportView:
    """Return a node's status report as a typed object."""
    return report._view  # noqa: SLF001 - the wire type is not part of the public API


def parse_node_report(raw: Mapping[str, Any], asked_at: float, answered_at: float) -> NodeReport:
    """Parse a node's diagnostic report, adding the times of the request and the response."""
    view = decode_response(raw, NodeReportView)
    node, leader = view.node, view.leader
    # A disconnected node still names the last leader that it knows, until there is another.
    connected = {node, *(peer.name for peer in view.peers if peer.connected)}
    return NodeReport(
        node=node,
        version=view.version,
        leader=leader if leader in connected else None,
        ready=view.ready,
        clock=view.clock_us / 1e6,
        asked_at=asked_at,
        answered_at=answered_at,
        raw=raw,
    )
