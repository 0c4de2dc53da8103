"""Negotiation of the log format version (format level) between nodes during a rolling upgrade.

A rolling upgrade proceeds like this:

    time 0   every node runs the previous release; the log is at its highest level, L
    time 1   n1, n2 and n3 are restarted with the new one, one after the other; each reports that it knows levels up to L + 1
    time 2   the leader is connected with all of them, and has all reports: its next entry is of level L + 1

* A node sends its version report on connecting, before any Raft message. The report is valid only for that connection, because the
  node may return as another version. The report also has the node's `NodeCondition`, and is resent when that changes.
* A peer is refused if it is older than the previous release, or does not support the lowest level that this node serves. A node
  that was started among such peers has not changed its data, so its old release can be started again.
* So every node that can vote for a leader supports that level, and the leader raises a lower one to it at once. This upgrades a new
  cluster, a restored one, and the directories of any older release, even while a node is down.
* Beyond that, the level rises only when every member has reported support for it on its current connection to the leader. A
  disconnected node holds the level back.
* The level never falls. A node that sees a level above those it supports stops with an error. It may still write its files
  `lock` and `boot`, and seal its journal, but its entries, snapshots and records stay as they were.

`holdfast.table.formats.levels` defines the levels.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, cast

import msgpack

from holdfast.protocol.cluster.releases import is_before_previous_release
from holdfast.table.formats.levels import LEVEL_MAX, FormatLevelRange
from holdfast_coordinator.node.initial_limits import encode_limits
from holdfast_coordinator.node.throttle import CONDITIONS, NO_BACKLOG, BacklogReport
from holdfast_coordinator.raft.ports import SnapshotAge

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from holdfast.table.limits.definitions import Limits
    from holdfast_coordinator.node.throttle import Condition

MESSAGE_VERSION: Final = 2
"""The message tag of a version report; forwarded operations use 1."""

VERSION_CHARS_MAX: Final = 64
"""The maximum length of the version string that a peer reports."""

NodeCondition = tuple[BacklogReport, SnapshotAge | None, tuple[int, int] | None]
"""A node's snapshot backlog, the age of its last snapshot, and a recent log index with the digest of its lock table."""


@dataclass(frozen=True, slots=True)
class VersionReport:
    """A peer's software version, its range of supported log format levels, and the level it has applied."""

    lowest: int
    highest: int
    level: int
    version: str
    initial_limits: bytes | None = None
    """The encoded limits with which the peer replays the log."""
    backlog: BacklogReport = NO_BACKLOG
    snapshot_age: SnapshotAge | None = None
    digest: tuple[int, int] | None = None
    """A recent log index, and the digest of the peer's lock table after that entry."""


class InvalidVersionReport(ValueError):
    """A peer's message could not be decoded as a version report."""


class FormatLevelTracker:
    """The tracker of which log format levels each cluster member supports."""

    def __init__(
        self, node: str, members: Iterable[str], own: FormatLevelRange, version: str
    ) -> None:
        self.supported = own
        self._node = node
        self._others = tuple(sorted(set(members) - {node}))
        self._version = version
        self._reports: dict[str, VersionReport] = {}

    def set_members(self, members: Iterable[str]) -> None:
        """Replace the set of members whose support is needed to raise the format level."""
        self._others = tuple(sorted(set(members) - {self._node}))

    def encode_report(
        self,
        level: int,
        initial_limits: Limits | None = None,
        backlog: BacklogReport = NO_BACKLOG,
        snapshot_age: SnapshotAge | None = None,
        digest: tuple[int, int] | None = None,
    ) -> bytes:
        """Encode this node's report to its peers: version, format level, initial limits, snapshot progress and state digest."""
        limits = None if initial_limits is None else encode_limits(initial_limits)
        own = self.supported
        versions = [MESSAGE_VERSION, own.lowest, own.highest, level, self._version]
        # The previous release asks a peer to repair its record store only if the field after the limits is True.
        packed: bytes = msgpack.packb([*versions, limits, True, backlog, snapshot_age, digest])
        return packed

    def forget_peer_version(self, peer: str) -> None:
        """Discard a peer's version report, because the peer has reconnected."""
        self._reports.pop(peer, None)

    def is_too_old(self, report: VersionReport) -> bool:
        """Return whether the sender of a report must not take part in this node's cluster."""
        return is_before_previous_release(report.version) or report.highest < self.supported.lowest

    def may_keep_level_low(self, leader: str | None) -> bool:
        """Return whether `leader` is a peer that may go on writing entries below the lowest level that this node serves."""
        report = self._reports.get(leader or "")
        return report is not None and report.lowest < self.supported.lowest

    def record_report(self, peer: str, report: VersionReport) -> None:
        """Store a peer's latest version report."""
        self._reports[peer] = report

    def get_report(self, peer: str) -> VersionReport | None:
        """Return the peer's latest version report, or None."""
        return self._reports.get(peer)

    def list_reports(self, connected: Collection[str]) -> dict[str, VersionReport]:
        """Return the latest report of each connected peer that has sent one, sorted by name."""
        return {peer: each for peer, each in sorted(self._reports.items()) if peer in connected}

    def list_backlogs(self, connected: Collection[str]) -> dict[str, BacklogReport]:
        """Return how far each connected peer's snapshots lag, as last reported."""
        return {peer: each.backlog for peer, each in self.list_reports(connected).items()}

    def highest_common_level(self, connected: Collection[str]) -> int:
        """Return the highest format level that all members support, or 0 if any is disconnected or has not reported."""
        highest = self.supported.highest
        for peer in self._others:
            report = self._reports.get(peer)
            if report is None or peer not in connected:
                return 0
            highest = min(highest, report.highest)
        return highest


def is_version_report(payload: bytes) -> bool:
    """Return whether a peer's message is tagged as a version report, without decoding it."""
    return payload[1:2] == bytes((MESSAGE_VERSION,))


def decode_version_report(payload: bytes) -> VersionReport:
    """Decode a version report, ignoring fields added by later versions, or raise `InvalidVersionReport`."""
    try:
        kind, lowest, highest, level, version, *later = msgpack.unpackb(payload)
    except ValueError, TypeError, msgpack.UnpackException:
        raise InvalidVersionReport(
            "a peer's version report must be an array of at least five fields"
        ) from None
    for number in (lowest, highest, level):
        if type(number) is not int or not 1 <= number <= LEVEL_MAX:
            raise InvalidVersionReport(
                f"the format levels in a peer's version report must be integers from 1 to {LEVEL_MAX}"
            )
    if kind != MESSAGE_VERSION or type(version) is not str or len(version) > VERSION_CHARS_MAX:
        raise InvalidVersionReport(
            "a peer's version report has an invalid message tag or version string"
        )
    limits = later[0] if later and type(later[0]) is bytes else None
    age, digest = _decode_pair(later[3:4]), _decode_pair(later[4:5])
    condition = (_decode_backlog(later[2:3]), SnapshotAge(*age) if age else None, digest)
    return VersionReport(lowest, highest, level, version, limits, *condition)


def _decode_pair(fields: list[object]) -> tuple[int, int] | None:
    match fields:
        case [[int(first), int(second), *_]]:
            return first, second
    return None


def _decode_backlog(fields: list[object]) -> BacklogReport:
    match fields:
        case [[int(percent), condition, *_]] if percent >= 0 and condition in CONDITIONS:
            return BacklogReport(percent, cast("Condition", condition))
    return NO_BACKLOG
