"""Tests of the leader's `LogEntryBatcher`: time stamps, sequence numbers and limits on entries in flight."""

from __future__ import annotations

from pathlib import Path

from holdfast.table.formats.codec import decode_entry, encode_operation
from holdfast.table.limits.definitions import KEYS_PER_ACQUIRE_CEILING
from holdfast.table.operations import Acquire, Barrier, Entry
from holdfast_coordinator.node.batcher import (
    ELAPSED_MS_MAX,
    ENTRIES_IN_FLIGHT_MAX,
    ENTRY_BYTES_MAX,
    OPERATIONS_PER_ENTRY_MAX,
    TICK_INTERVAL_MS,
    LogEntryBatcher,
)
from holdfast_coordinator.raft.engine_config import EngineConfig

ENGINE_CONFIG = EngineConfig("n1", "c", b"", {}, Path())


class Clock:
    def __init__(self) -> None:
        self.now_ns = 1_000_000_000

    def __call__(self) -> int:
        return self.now_ns

    def advance_ms(self, elapsed_ms: float) -> None:
        self.now_ns += round(elapsed_ms * 1_000_000)


def cut(
    batcher: LogEntryBatcher, *, last: int = 0, commit: int = 0, deadlines: bool = False
) -> Entry | None:
    data = batcher.build_next_entry_if_due(
        batcher.term, last_index=last, commit_index=commit, has_deadlines=deadlines
    )
    return None if data is None else decode_entry(data)


BARRIER = encode_operation(Barrier())


def leader(clock: Clock) -> LogEntryBatcher:
    batcher = LogEntryBatcher(clock)
    batcher.begin_term(1)
    return batcher


def sequences(entry: Entry | None) -> list[int]:
    assert entry is not None
    return [origin.sequence for origin, _ in entry.operations]


def test_elapsed_time_in_entries_accumulates_without_rounding_loss() -> None:
    clock = Clock()
    batcher = leader(clock)
    total_ms = 0
    for sequence in range(1, 2_001):
        clock.advance_ms(0.5)
        batcher.enqueue("n1", 1, sequence, [BARRIER])
        entry = cut(batcher)
        assert entry is not None
        total_ms += entry.elapsed_ms
    assert total_ms == 1_000


def test_entry_records_leader_wall_clock_even_after_backward_jump() -> None:
    """Each Raft log entry records the leader's wall clock time as it is, even if that clock has jumped backwards.

    That is harmless, because the time only dates events for human readers. Leases are measured with a monotonic clock.
    """
    clock, wall = Clock(), [1_700_000_000_000]
    batcher = LogEntryBatcher(clock, lambda: wall[0])
    batcher.begin_term(1)
    stamps = []
    for sequence in (1, 2):
        clock.advance_ms(7)
        batcher.enqueue("n1", 1, sequence, [BARRIER])
        entry = cut(batcher)
        assert entry is not None
        stamps.append((entry.elapsed_ms, entry.wall_ms))
        wall[0] = 5
    assert stamps == [(7, 1_700_000_000_000), (7, 5)]


def test_elapsed_time_excludes_time_before_leadership() -> None:
    """Leases run down by the elapsed time that the leader writes into each Raft log entry.

    A new leader must count only the time since its election, so that an election never ends a lease early.
    """
    clock = Clock()
    batcher = LogEntryBatcher(clock)
    clock.advance_ms(400)
    batcher.begin_term(2)
    batcher.enqueue("n1", 1, 1, [BARRIER])
    entry = cut(batcher)
    assert entry is not None
    assert (entry.term, entry.elapsed_ms) == (2, 0)


def test_leader_stall_adds_at_most_max_elapsed_time() -> None:
    clock = Clock()
    batcher = leader(clock)
    clock.advance_ms(60_000)
    batcher.enqueue("n1", 1, 1, [BARRIER] * 2)
    entry = cut(batcher)
    assert entry is not None
    assert entry.elapsed_ms == ELAPSED_MS_MAX
    clock.advance_ms(3)
    batcher.enqueue("n1", 1, 3, [BARRIER])
    entry = cut(batcher)
    assert entry is not None
    assert entry.elapsed_ms == 3


def test_leader_proposes_clock_tick_only_if_deadlines_exist_and_all_entries_are_committed() -> None:
    clock = Clock()
    batcher = leader(clock)
    clock.advance_ms(TICK_INTERVAL_MS)
    assert cut(batcher, last=5, commit=5, deadlines=False) is None
    assert cut(batcher, last=5, commit=5, deadlines=True) is not None
    clock.advance_ms(TICK_INTERVAL_MS)
    assert cut(batcher, last=6, commit=5, deadlines=True) is None
    assert cut(batcher, last=6, commit=6, deadlines=True) is not None


def test_forwarded_operations_are_deduplicated_and_appended_in_sequence_order() -> None:
    clock = Clock()
    batcher = leader(clock)
    batcher.enqueue("n2", 7, 1, [BARRIER] * 2)
    batcher.enqueue("n2", 7, 1, [BARRIER] * 3)
    batcher.enqueue("n2", 7, 5, [BARRIER])
    assert sequences(cut(batcher)) == [1, 2, 3]
    batcher.enqueue("n2", 7, 4, [BARRIER] * 2)
    assert sequences(cut(batcher)) == [4, 5]


def test_operations_from_before_a_nodes_restart_are_dropped_once_newer_ones_arrive() -> None:
    batcher = leader(Clock())
    batcher.enqueue("n2", 7, 1, [BARRIER])
    batcher.enqueue("n3", 5, 1, [BARRIER])
    batcher.enqueue("n2", 8, 1, [BARRIER])
    batcher.enqueue("n2", 7, 2, [BARRIER])
    entry = cut(batcher)
    assert entry is not None
    assert [(origin.boot, origin.sequence) for origin, _ in entry.operations] == [(5, 1), (8, 1)]


def test_new_term_discards_queued_operations() -> None:
    """When a new Raft term begins, the leader discards the operations that it had queued but not yet logged.

    Nothing is lost, because every node resends its unanswered operations after an election.
    """
    batcher = leader(Clock())
    batcher.enqueue("n2", 7, 1, [BARRIER])
    batcher.begin_term(2)
    assert cut(batcher) is None
    batcher.enqueue("n2", 7, 1, [BARRIER])
    assert sequences(cut(batcher)) == [1]


def test_new_leader_accepts_resent_operations_older_than_the_first_it_received() -> None:
    """A new leader must accept resent operations that are older than the first one it received from the same node.

    time 0: node n2, which has not yet learned of the new Raft term, forwards its operation 5.
    time 1: n2 learns of the term, and resends its unanswered operations 3, 4 and 5.

    The leader logs operation 5 a second time, so that it takes effect after 3 and 4.
    """
    batcher = leader(Clock())
    batcher.enqueue("n2", 7, 5, [BARRIER])
    batcher.enqueue("n2", 7, 3, [BARRIER] * 3)
    batcher.enqueue("n2", 7, 3, [BARRIER] * 4)
    assert sequences(cut(batcher)) == [5, 3, 4, 5, 6]


def test_stale_forwarded_operation_does_not_block_newer_operations_from_the_same_node() -> None:
    """A long-delayed copy of an operation that a follower forwarded must not block that follower's newer operations.

    time 0: n2 forwards its operation 3 to n1, which is no longer the leader. The message is delayed.
    time 1: another leader commits n2's operations up to 6.
    time 2: n1 becomes leader again and receives operation 3. It must accept operation 7 next, instead of waiting for 4.
    """
    batcher = LogEntryBatcher(Clock(), applied=lambda node, boot: {("n2", 7): 6}[node, boot])
    batcher.begin_term(1)
    batcher.enqueue("n2", 7, 3, [BARRIER])
    batcher.enqueue("n2", 7, 8, [BARRIER])
    batcher.enqueue("n2", 7, 7, [BARRIER] * 2)
    assert sequences(cut(batcher)) == [3, 7, 8]


def test_batcher_pauses_at_the_in_flight_limit_and_caps_operations_per_entry() -> None:
    batcher = leader(Clock())
    count = OPERATIONS_PER_ENTRY_MAX + 10
    batcher.enqueue("n1", 1, 1, [BARRIER] * count)
    assert cut(batcher, last=ENTRIES_IN_FLIGHT_MAX, commit=0) is None
    assert (
        len(sequences(cut(batcher, last=ENTRIES_IN_FLIGHT_MAX, commit=1)))
        == OPERATIONS_PER_ENTRY_MAX
    )
    assert len(batcher._queue) == 10


def test_large_operations_are_split_into_entries_within_size_limit() -> None:
    batcher = leader(Clock())
    keys = tuple("k" * 500 + str(number) for number in range(64))
    batcher.enqueue("n1", 1, 1, [encode_operation(Acquire(keys, "s" * 32, ttl_ms=1_000))] * 100)
    taken: list[int] = []
    while (
        data := batcher.build_next_entry_if_due(
            1, last_index=0, commit_index=0, has_deadlines=False
        )
    ) is not None:
        assert len(data) <= ENTRY_BYTES_MAX
        taken += sequences(decode_entry(data))
    assert taken == list(range(1, 101))


def test_largest_configurable_operation_fits_in_one_entry() -> None:
    """The largest valid acquire request must fit in one Raft log entry.

    A leader stops if it is given an oversized entry, so one client could otherwise crash every leader in turn.
    """
    batcher = leader(Clock())
    key = "\U0001f512" * 127
    keys = tuple(key + f"{number:03}" for number in range(KEYS_PER_ACQUIRE_CEILING))
    largest = Acquire(
        keys, "s" * 64, 1, 1, request_id="\U0001f512" * 128, owner="o" * 256, context="c" * 128
    )
    batcher.enqueue("n" * 63, 2**53, 1, [encode_operation(largest)])
    data = batcher.build_next_entry_if_due(1, last_index=0, commit_index=0, has_deadlines=False)
    assert data is not None
    assert len(data) <= ENTRY_BYTES_MAX < ENGINE_CONFIG.max_entry_bytes
