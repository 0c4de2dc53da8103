"""The leader's pause between long syncs, which keeps a request's latency near two syncs.

A leader that proposed again at once would block its event loop before it had committed the synced entry and responded
to the clients. Followers that began their sync later would also stay one sync behind. So after a long sync the leader
proposes nothing until the entry is committed, and for a short time more, in which it responds and collects requests.
"""

from __future__ import annotations

PAUSE_FRACTION = 0.1
"""The pause after the commit, as a fraction of the sync's duration."""


class ProposalPause:
    """The timer that withholds a leader's proposals after a long sync."""

    def __init__(self) -> None:
        self.until: float | None = None
        """The time at which the pause ends unless a commit shortens it, or None if there is no pause."""
        self._seconds_after_commit = 0.0

    def begin(self, now: float, sync_seconds: float) -> None:
        """Start a pause that lasts at most as long as the sync that has just ended."""
        self.until = now + sync_seconds
        self._seconds_after_commit = sync_seconds * PAUSE_FRACTION

    def is_active(self, now: float, *, is_log_committed: bool) -> bool:
        """Return whether proposals are still withheld, and shorten the pause once the whole log is committed."""
        if self.until is not None and is_log_committed:
            self.until = min(self.until, now + self._seconds_after_commit)
        if self.until is not None and self.until <= now:
            self.until = None
        return self.until is not None
