"""The leader's adaptive delay before appending an entry, which lets more operations join the batch.

The fixed cost of an entry across all nodes equals that of twenty operations. Callers served by one entry send their
next requests at nearly the same time, through different nodes. The first operation therefore waits for the others, at
most as long as the time since the last entry. There is no delay if entries serve fewer than `EXPECTED_CALLERS_MIN`
callers.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from holdfast.table.outcomes import Queued, Renewed, TableOutcome

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from holdfast.table.operations import Origin

EXPECTED_CALLERS_MIN: Final = 8
"""The minimum number of expected follow-up requests for which delaying a batch pays off."""

BATCH_TARGET_OPERATIONS: Final = 32
"""The number of operations at which a batch is appended without further delay."""

NEXT_REQUEST_WINDOW_NS: Final = 10_000_000
"""The time after a response within which a caller's next request is expected."""

_OUTCOMES_WITHOUT_FOLLOW_UP: Final = (Renewed, Queued)
"""The outcomes that trigger no follow-up request: background renewals and acquires that are still queued."""


class UpcomingRequestEstimate:
    """An estimate of how many callers just got a response and are about to send another request."""

    __slots__ = ("_late_count", "count")

    def __init__(self) -> None:
        self.count = 0
        self._late_count = 0
        """The number of expected callers that have already missed one batch delay."""

    def subtract_arrived_requests(self, number: int, *, has_waited: bool) -> None:
        """Subtract `number` arrived requests from the expected callers.

        `has_waited` means that the delay expired. Callers that miss two delays are no longer expected, and none are if
        fewer than half arrived.
        """
        missing = max(0, self.count - number)
        if has_waited:
            missing = max(0, missing - self._late_count) if missing <= number else 0
            self._late_count = missing
        self.count = missing


class BatchDelay:
    """The leader's policy for delaying a log entry until more operations arrive.

    The `wake` callback runs when a delay expires.
    """

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self._expected_callers = UpcomingRequestEstimate()
        self._timer: asyncio.TimerHandle | None = None
        self._has_waited = False

    def expect_follow_up_requests(self, outcomes: Sequence[tuple[Origin, TableOutcome]]) -> None:
        """Count the callers served by an applied entry, whose next requests are now expected."""
        if len(outcomes) >= EXPECTED_CALLERS_MIN:
            for _, outcome in outcomes:
                if type(outcome) not in _OUTCOMES_WITHOUT_FOLLOW_UP:
                    self._expected_callers.count += 1

    def should_delay(self, count: int, since_ns: int) -> bool:
        """Return whether a batch of `count` operations should wait for more, starting the delay if so.

        `since_ns` is the time since the last entry was appended.
        """
        expected = self._expected_callers.count
        if expected < EXPECTED_CALLERS_MIN or count >= min(expected, BATCH_TARGET_OPERATIONS):
            return False
        if self._timer is None and not self._has_waited:
            if since_ns > NEXT_REQUEST_WINDOW_NS:
                self._expected_callers.count = 0
                return False
            self._timer = asyncio.get_running_loop().call_later(
                since_ns / 1e9, self._on_delay_expired
            )
        return not self._has_waited

    def is_waiting_for_more(self, count: int) -> bool:
        """Return whether the leader, with `count` operations queued, is still waiting for more to batch into one log entry."""
        return (
            self._timer is not None
            and count < self._expected_callers.count
            and count < BATCH_TARGET_OPERATIONS
        )

    def on_entry_appended(self, count: int) -> None:
        """End the current delay, after an entry with `count` operations was appended."""
        self._expected_callers.subtract_arrived_requests(count, has_waited=self._has_waited)
        self._has_waited = False
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def begin_term(self) -> None:
        """Reset the batch delay for a new term."""
        self._expected_callers.count = 0
        self.on_entry_appended(0)

    def _on_delay_expired(self) -> None:
        self._timer, self._has_waited = None, True
        self._wake()
