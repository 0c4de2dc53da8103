"""The leader's part of the node: offered operations become log entries, stamped with the time that has passed.

Rule: an entry is stamped in the step that appends it, so a stamp never waits and is never forwarded. A batcher belongs to one
term. A new term begins empty, because every node offers again what it has not seen applied, and the machine skips repeats. Wall
time is included for display. This module does not know the network, the disk, or what an operation means: operations are bytes
here.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from holdfast.table.codec import Addressed, Encoded, encode_batch
from holdfast.table.levels import LOWEST
from holdfast_coordinator.node.batch_delay import Gathering

ELAPSED_MS_MAX: Final = 500
"""The most that one entry may count. If the leader stalls for longer, the rest is dropped: that lengthens leases and shortens
none."""

TIME_PERIOD_MS: Final = 250
"""While a deadline exists, entries are at most this far apart."""

OPERATIONS_PER_ENTRY_MAX: Final = 64
"""Limits the time of one apply to a millisecond, so that callers continue with the outcomes of one entry while the next one is
applied: with 256 callers at a time, entries of 64 gave 5,300 lock cycles/s where entries of 512 gave 4,100."""

ENTRY_BYTES_MAX: Final = 256 * 1024
"""Of an entry, and of a message between nodes. Below the limit of the engine (512 KiB), and above the largest single operation
(half as much: the highest number of keys that a configuration allows, each of the maximum length)."""

ENTRIES_IN_FLIGHT_MAX: Final = 4
"""Uncommitted entries before further operations wait for the next one: enough to hide a sync behind a round trip, few enough that
batches grow with the load."""

OFFERED_MAX: Final = 65_536
"""Operations that wait here. The number of outstanding operations of each node is limited, so only a faulty peer reaches this
limit."""


ORIGIN_BYTES_MAX: Final = 96
"""Overhead of an operation in an entry: the name of its node (63 bytes), two counters, the heads of lists."""

HEAD_BYTES_MAX: Final = 64
"""Of an entry or a message without its operations."""


def count_within_limit(operations: Iterable[Encoded], count_max: int) -> int:
    """How many of them fit into one message, from the first; at least one."""
    room = ENTRY_BYTES_MAX - HEAD_BYTES_MAX
    count = 0
    for encoded in operations:
        room -= len(encoded) + ORIGIN_BYTES_MAX
        if count == count_max or (room < 0 and count):
            break
        count += 1
    return count


def no_wall_clock() -> int:
    """The year 1970, for callers that need no wall time."""
    return 0


class Batcher:
    """Collects offered operations of one term, in the order of each origin, and cuts them into stamped entries."""

    def __init__(
        self,
        clock_ns: Callable[[], int],
        wall_ms: Callable[[], int] = no_wall_clock,
        look_again: Callable[[], None] = lambda: None,
        applied: Callable[[str, int], int] = lambda node, boot: 0,
    ) -> None:
        """`applied`: the last operation of this boot of a node that is surely applied."""
        self.gathering: Final = Gathering(look_again)
        self._clock_ns = clock_ns
        self._wall_ms = wall_ms
        self._applied = applied
        self.term = 0
        """In which operations are collected; see `begin`."""
        self._offered: deque[Addressed] = deque()
        self._offered_by: dict[str, tuple[int, int, int]] = {}
        """Of each node: its boot, and the first and the last operation of it that were accepted."""
        self._accounted_ns = 0
        self._stamped_ns = 0
        self._time_only_index = 0
        self.rests_until_ns = 0
        """Until then there is surely no entry to append in this term: nothing is offered, and it is not yet time for one that
        tells the time."""

    @property
    def backlog(self) -> int:
        return len(self._offered)

    def begin(self, term: int) -> None:
        """This node leads in `term` from now on: time counts from this instant, and no operation has been offered yet."""
        self.term = term
        self._offered.clear()
        self._offered_by.clear()
        self.gathering.begin()
        self._accounted_ns = self._stamped_ns = self._clock_ns()
        self.rests_until_ns = self._stamped_ns + TIME_PERIOD_MS * 1_000_000
        self._time_only_index = 0

    def offer(
        self, node: str, boot: int, first_sequence: int, operations: Sequence[Encoded]
    ) -> None:
        """Take over the operations `first_sequence`, `first_sequence + 1`, ... of one boot of `node`. Operations that were
        offered before in this term are skipped. Those after a gap are not accepted; their node offers them again.

        Time 0: this node does not lead for a moment, and loses operation 7 of a follower. Time 1: it leads again, and gets 8: the
        follower has not heard of the new term. Time 2: it has, and offers both. Without 7 in front of it, 8 never acts.
        """
        last_boot, begun_with, last_sequence = self._offered_by.get(node, (0, 0, 0))
        if boot < last_boot:
            return
        if boot > last_boot or first_sequence < begun_with:
            begun_with, last_sequence = first_sequence, first_sequence - 1
        elif first_sequence > last_sequence + 1 and first_sequence <= self._applied(node, boot) + 1:
            last_sequence = first_sequence - 1  # what came last was old, and no gap lies between
        for sequence, operation in enumerate(operations, first_sequence):
            if sequence <= last_sequence:
                continue
            if sequence != last_sequence + 1 or len(self._offered) >= OFFERED_MAX:
                break
            self._offered.append((node, boot, sequence, operation))
            self.rests_until_ns = 0
            last_sequence = sequence
        self._offered_by[node] = (boot, begun_with, last_sequence)

    def next_entry(
        self,
        term: int,
        *,
        last_index: int,
        commit_index: int,
        has_deadlines: bool,
        level: int = LOWEST,
        raises: bool = False,
    ) -> bytes | None:
        """The entry to append now at `last_index + 1`, or None if there is nothing to append, or enough entries are under way. It
        is of format level `level`; `raises`: which the log has not reached yet, so that it is worth an entry of its own."""
        if term != self.term:
            self.begin(term)
        now_ns = self._clock_ns()
        if not self._offered:
            is_time = has_deadlines and now_ns - self._stamped_ns >= TIME_PERIOD_MS * 1_000_000
            due = is_time or raises
            # Never two uncommitted entries that contain only time: without a majority they would pile up.
            if not due or self._time_only_index > commit_index:
                return None
            self._time_only_index = last_index + 1
        elif last_index - commit_index >= ENTRIES_IN_FLIGHT_MAX or self.gathering.waits(
            len(self._offered), now_ns - self._stamped_ns
        ):
            return None
        elapsed_ms = max(0, now_ns - self._accounted_ns) // 1_000_000
        self._stamped_ns = now_ns
        if elapsed_ms > ELAPSED_MS_MAX:
            elapsed_ms, self._accounted_ns = ELAPSED_MS_MAX, now_ns
        else:
            self._accounted_ns += elapsed_ms * 1_000_000
        wall_ms = self._wall_ms()  # for people who read the event log; nothing compares it

        # As many as `count_within_limit` says, in one go.
        offered = self._offered
        operations: list[Addressed] = []
        room = ENTRY_BYTES_MAX - HEAD_BYTES_MAX
        while offered and len(operations) < OPERATIONS_PER_ENTRY_MAX:
            room -= len(offered[0][3]) + ORIGIN_BYTES_MAX
            if room < 0 and operations:
                break
            operations.append(offered.popleft())
        if operations:
            self.gathering.appended(len(operations))
        if not offered:
            self.rests_until_ns = now_ns + TIME_PERIOD_MS * 1_000_000
        return encode_batch(level, term, elapsed_ms, operations, wall_ms)
