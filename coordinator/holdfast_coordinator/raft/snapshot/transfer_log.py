"""The log lines about one snapshot transfer, which are the same on the leader and on the follower."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final, Literal

if TYPE_CHECKING:
    from holdfast_coordinator.raft.snapshot.snapshots import SnapshotInfo

log = logging.getLogger("holdfast_coordinator.raft.transfer")

PROGRESS_SECONDS: Final = 10.0
"""The shortest interval between two lines about the progress of a transfer."""


class TransferLog:
    """A logger for the progress of one snapshot transfer. `done_bytes` includes the bytes that the follower already had."""

    def __init__(
        self,
        direction: Literal["out", "in"],
        peer: str,
        info: SnapshotInfo,
        now: float,
        reason: str,
    ) -> None:
        self.info = info
        self.done_bytes = 0
        self._began_at = self._logged_at = now
        self._fields = {
            "direction": direction,
            "peer": peer,
            "index": info.index,
            "bytes": info.length,
        }
        log.info("snapshot_transfer_started", extra=self._fields | {"reason": reason})

    def record_progress(self, done_bytes: int, now: float) -> None:
        """Record the transfer's progress, and log it at most every `PROGRESS_SECONDS` if the transfer has advanced."""
        if done_bytes != self.done_bytes and now >= self._logged_at + PROGRESS_SECONDS:
            self._logged_at = now
            log.info("snapshot_transfer_progress", extra=self._fields | {"done_bytes": done_bytes})
        self.done_bytes = done_bytes

    def record_interruption(self, reason: str) -> None:
        """Log that the transfer has ended before the follower had the whole snapshot."""
        fields = {"done_bytes": self.done_bytes, "reason": reason}
        log.warning("snapshot_transfer_interrupted", extra=self._fields | fields)

    def record_end(self, now: float, copied_bytes: int) -> None:
        """Log that the follower has the whole snapshot, of which `copied_bytes` have crossed the network."""
        fields = {"copied_bytes": copied_bytes, "seconds": round(now - self._began_at, 3)}
        log.info("snapshot_transfer_finished", extra=self._fields | fields)
