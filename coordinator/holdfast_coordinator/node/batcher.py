"""The leader's batching of encoded operations into log entries, each stamped with the elapsed time.

An entry is stamped in the step that appends it, so a timestamp is never queued or forwarded. The queue is cleared for
each term: every node resends its unapplied operations, and the lock table skips duplicates. Wall-clock time is included
only for display.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from holdfast.table.formats.codec import (
    EncodedOperation,
    EncodedWithOrigin,
    pack_entry_of_encoded_operations,
)
from holdfast.table.formats.levels import LOWEST_LEVEL
from holdfast_coordinator.node.batch_delay import BatchDelay

ELAPSED_MS_MAX: Final = 500
"""The most that one log entry may advance cluster time.

The rest of a longer leader stall is dropped, which can lengthen leases but never shortens one.
"""

TICK_INTERVAL_MS: Final = 250
"""The longest interval between log entries while any deadline is pending."""

OPERATIONS_PER_ENTRY_MAX: Final = 64
"""The maximum number of operations in one log entry, which keeps an apply to about a millisecond.

Callers can then proceed while the next entry is applied. With 256 concurrent callers, entries of 64 gave 5,300 lock
cycles/s and entries of 512 gave 4,100.
"""

ENTRY_BYTES_MAX: Final = 256 * 1024
"""The maximum size of a log entry or a message of forwarded operations, unless it has only one operation.

It is twice the largest acquire. Only a Redis transaction can be larger, and that too is below the engine's limit (512 KiB).
"""

ENTRIES_IN_FLIGHT_MAX: Final = 4
"""The number of uncommitted entries at which new operations must wait.

Enough to overlap a sync with a round trip, and few enough that batches grow with the load.
"""

QUEUED_OPERATIONS_MAX: Final = 65_536
"""The maximum number of operations queued at the leader.

Each node limits its own outstanding operations, so only a faulty peer reaches this bound.
"""


ORIGIN_BYTES_MAX: Final = 96
"""The maximum overhead per operation in an entry: node name (63 bytes), two counters and list headers."""

HEADER_BYTES_MAX: Final = 64
"""The maximum size of an entry or message excluding its operations."""


def count_operations_that_fit(operations: Iterable[EncodedOperation], count_max: int) -> int:
    """Return how many leading operations fit into one message; the first always does."""
    room = ENTRY_BYTES_MAX - HEADER_BYTES_MAX
    count = 0
    for encoded in operations:
        room -= len(encoded) + ORIGIN_BYTES_MAX
        if count == count_max or (room < 0 and count):
            break
        count += 1
    return count


def zero_wall_clock() -> int:
    """Return 0 as a placeholder wall-clock time."""
    return 0


class LogEntryBatcher:
    """The leader's queue that turns operations into timestamped log entries, preserving each node's order."""

    def __init__(
        self,
        clock_ns: Callable[[], int],
        wall_ms: Callable[[], int] = zero_wall_clock,
        wake: Callable[[], None] = lambda: None,
        applied: Callable[[str, int], int] = lambda node, boot: 0,
    ) -> None:
        """Create an empty batcher; `applied(node, boot)` returns the last sequence number known to be applied."""
        self.batch_delay: Final = BatchDelay(wake)
        self._clock_ns = clock_ns
        self._wall_ms = wall_ms
        self._applied = applied
        self.term = 0
        """The Raft term for which operations are being queued."""
        self._queue: deque[EncodedWithOrigin] = deque()
        self._accepted_ranges: dict[str, tuple[int, int, int]] = {}
        """Each node's boot counter and the first and last sequence numbers accepted from it."""
        self._accounted_ns = 0
        self._stamped_ns = 0
        self._time_only_index = 0
        self.idle_until_ns = 0
        """The time before which no entry is due, because the queue is empty and the last entry is recent."""

    def is_collecting(self, arriving: int) -> bool:
        """Return whether the leader would keep waiting to fill its batch even after `arriving` more operations were queued."""
        return self.batch_delay.is_waiting_for_more(len(self._queue) + arriving)

    def begin_term(self, term: int) -> None:
        """Start leading in `term`, with an empty queue and elapsed time counted from now."""
        self.term = term
        self._queue.clear()
        self._accepted_ranges.clear()
        self.batch_delay.begin_term()
        self._accounted_ns = self._stamped_ns = self._clock_ns()
        self.idle_until_ns = self._stamped_ns + TICK_INTERVAL_MS * 1_000_000
        self._time_only_index = 0

    def enqueue(
        self, node: str, boot: int, first_sequence: int, operations: Sequence[EncodedOperation]
    ) -> None:
        """Queue a node's operations, numbered consecutively from `first_sequence`.

        Duplicates within this term are skipped. Operations after a gap are dropped, and their node resends them. A new boot of a
        node drops the queued operations of its earlier boots.

        A resend may start below the first accepted number. Time 0: this node briefly loses leadership, and with it a
        follower's operation 7. Time 1: it leads again and receives 8, before the follower knows the new term. Time 2:
        the follower resends both. Both must be queued, because 8 takes effect only after 7.
        """
        last_boot, first_accepted, last_sequence = self._accepted_ranges.get(node, (0, 0, 0))
        if boot < last_boot:
            return
        if boot > last_boot > 0:
            # Their callers are gone. In one entry with the new boot, a waiter would outlast the cleanup that precedes the entry.
            self._queue = deque(each for each in self._queue if each[0] != node)
        if boot > last_boot or first_sequence < first_accepted:
            first_accepted, last_sequence = first_sequence, first_sequence - 1
        elif first_sequence > last_sequence + 1 and first_sequence <= self._applied(node, boot) + 1:
            last_sequence = first_sequence - 1  # the missing operations are already applied
        for sequence, operation in enumerate(operations, first_sequence):
            if sequence <= last_sequence:
                continue
            if sequence != last_sequence + 1 or len(self._queue) >= QUEUED_OPERATIONS_MAX:
                break
            self._queue.append((node, boot, sequence, operation))
            self.idle_until_ns = 0
            last_sequence = sequence
        self._accepted_ranges[node] = (boot, first_accepted, last_sequence)

    def build_next_entry_if_due(
        self,
        term: int,
        *,
        last_index: int,
        commit_index: int,
        has_deadlines: bool,
        level: int = LOWEST_LEVEL,
        raises: bool = False,
    ) -> bytes | None:
        """Return the entry to append at `last_index + 1`, or None if none is due or too many are uncommitted.

        The entry has format level `level`. If `raises` is set, that level is new to the log, and an entry is due even
        without operations.
        """
        if term != self.term:
            self.begin_term(term)
        now_ns = self._clock_ns()
        if not self._queue:
            is_time = has_deadlines and now_ns - self._stamped_ns >= TICK_INTERVAL_MS * 1_000_000
            due = is_time or raises
            # Allow only one uncommitted time-only entry. Without a quorum they would pile up.
            if not due or self._time_only_index > commit_index:
                return None
            self._time_only_index = last_index + 1
        elif last_index - commit_index >= ENTRIES_IN_FLIGHT_MAX or self.batch_delay.should_delay(
            len(self._queue), now_ns - self._stamped_ns
        ):
            return None
        elapsed_ms = max(0, now_ns - self._accounted_ns) // 1_000_000
        self._stamped_ns = now_ns
        if elapsed_ms > ELAPSED_MS_MAX:
            elapsed_ms, self._accounted_ns = ELAPSED_MS_MAX, now_ns
        else:
            self._accounted_ns += elapsed_ms * 1_000_000
        wall_ms = self._wall_ms()  # shown in the event log, never compared

        # The rule of `count_operations_that_fit`, applied while dequeuing.
        queue = self._queue
        operations: list[EncodedWithOrigin] = []
        room = ENTRY_BYTES_MAX - HEADER_BYTES_MAX
        while queue and len(operations) < OPERATIONS_PER_ENTRY_MAX:
            room -= len(queue[0][3]) + ORIGIN_BYTES_MAX
            if room < 0 and operations:
                break
            operations.append(queue.popleft())
        if operations:
            self.batch_delay.on_entry_appended(len(operations))
        if not queue:
            self.idle_until_ns = now_ns + TICK_INTERVAL_MS * 1_000_000
        return pack_entry_of_encoded_operations(level, term, elapsed_ms, operations, wall_ms)
