"""Tests of boundary cases: the extreme allowed value of each field, and reads across event blocks and swept heaps."""

from __future__ import annotations

import pytest

from holdfast import wire
from holdfast.table.containers.swept_heap import SWEEP_BATCH_SIZE, LazyDeletionHeap
from holdfast.table.event_log import EventLog
from holdfast.table.limits.definitions import EVENT_BLOCK_RECORDS, Limits
from holdfast.table.operations import (
    Acquire,
    Cancel,
    Checkpoint,
    Complete,
    ForceRelease,
    OpenSession,
    Terms,
)
from holdfast.table.rules.validation import (
    check_acquire,
    check_cancel,
    check_checkpoint,
    check_key,
    check_new_session_id,
    check_open_session,
    check_operator_request,
    check_result_and_retention,
)

LIMITS = Limits()
LOCK = "\U0001f512"
"""Four bytes."""


def keys(count: int) -> tuple[str, ...]:
    return tuple(f"k{number}" for number in range(count))


@pytest.mark.parametrize(
    "acquire",
    [
        Acquire(keys(1), "s"),
        Acquire(keys(LIMITS.keys_per_acquire_max), "s"),
        Acquire(("k",), "s", ttl_ms=LIMITS.ttl_ms_min),
        Acquire(("k",), "s", ttl_ms=LIMITS.ttl_ms_max, wait_ms=LIMITS.wait_ms_max),
        Acquire(("k",), "s", request_id=0, settled=0),
        Acquire(("k",), "s", request_id=wire.INTEGER_MAX, settled=wire.INTEGER_MAX),
        Acquire(("k",), "s", request_id="r"),
        Acquire(("k",), "s", request_id="r" * wire.REQUEST_ID_CHARS_MAX),
        Acquire(
            ("k",), "s", owner="o" * wire.OWNER_BYTES_MAX, context="c" * wire.CONTEXT_BYTES_MAX
        ),
        Acquire(("k",), "s", owner=LOCK * (wire.OWNER_BYTES_MAX // 4)),
        Acquire(("k",), "s", context=LOCK * (wire.CONTEXT_BYTES_MAX // 4)),
        Acquire(("k",), "s", terms=Terms("shared", 1)),
        Acquire(("k",), "s", terms=Terms("shared", wire.LIMIT_MAX)),
        Acquire(("k",), "s", terms=Terms(on_unclean="delay", delay_ms=1)),
        Acquire(("k",), "s", terms=Terms(on_unclean="delay", delay_ms=wire.DELAY_MS_MAX)),
    ],
)
def test_acquire_fields_at_limits_are_accepted(acquire: Acquire) -> None:
    assert check_acquire(acquire, LIMITS) is None


@pytest.mark.parametrize(
    ("field", "acquire"),
    [
        ("keys", Acquire(keys(LIMITS.keys_per_acquire_max + 1), "s")),
        ("wait_ms", Acquire(("k",), "s", wait_ms=LIMITS.wait_ms_max + 1)),
        ("ttl_ms", Acquire(("k",), "s", ttl_ms=LIMITS.ttl_ms_min - 1)),
        ("ttl_ms", Acquire(("k",), "s", ttl_ms=LIMITS.ttl_ms_max + 1)),
        ("request_id", Acquire(("k",), "s", request_id=wire.INTEGER_MAX + 1)),
        ("request_id", Acquire(("k",), "s", request_id=-1)),
        ("settled", Acquire(("k",), "s", settled=wire.INTEGER_MAX + 1)),
        ("owner", Acquire(("k",), "s", owner=LOCK * (wire.OWNER_BYTES_MAX // 4) + "o")),
        ("context", Acquire(("k",), "s", context=LOCK * (wire.CONTEXT_BYTES_MAX // 4) + "c")),
        ("context", Acquire(("k",), "s", context="\n")),
    ],
)
def test_acquire_field_beyond_limit_is_refused(field: str, acquire: Acquire) -> None:
    refusal = check_acquire(acquire, LIMITS)
    assert refusal is not None
    assert refusal.field == field


def test_other_operation_fields_at_limits_are_accepted() -> None:
    for ttl_ms in (LIMITS.ttl_ms_min, LIMITS.ttl_ms_max):
        assert (
            check_open_session(OpenSession("s", ttl_ms, "o" * wire.OWNER_BYTES_MAX), LIMITS) is None
        )
    for session in ("s", "s" * wire.SESSION_ID_CHARS_MAX):
        assert check_new_session_id(session) is None
    for request_id in (0, wire.INTEGER_MAX, "r", "r" * wire.REQUEST_ID_CHARS_MAX):
        assert check_cancel(Cancel("s", request_id)) is None
    for retain_ms in (wire.RETAIN_MS_MIN, wire.RETAIN_MS_MAX):
        result = "\n" * wire.RESULT_BYTES_MAX
        assert check_result_and_retention(Complete("s", 1, result, retain_ms)) is None
    for number in (None, 1, wire.INTEGER_MAX):
        value = "\n" * wire.CHECKPOINT_BYTES_MAX
        assert check_checkpoint(Checkpoint("s", 1, value, number)) is None
    for number in (0, wire.INTEGER_MAX + 1):
        assert check_checkpoint(Checkpoint("s", 1, "", number)) is not None
    reason, operator = "r" * wire.REASON_BYTES_MAX, "o" * wire.OPERATOR_BYTES_MAX
    assert check_operator_request(ForceRelease("k", None, reason, operator)) is None
    for key in ("k", "k" * wire.KEY_BYTES_MAX, LOCK * (wire.KEY_BYTES_MAX // 4)):
        assert check_key(key) is None
    assert check_key(LOCK * (wire.KEY_BYTES_MAX // 4) + "k") is not None


def test_heap_pops_in_order_while_deleted_items_are_being_purged() -> None:
    heap: LazyDeletionHeap[tuple[int]] = LazyDeletionHeap()
    for number in range(0, 4 * SWEEP_BATCH_SIZE, 2):
        heap.push((number,))
    heap.sweep(list, SWEEP_BATCH_SIZE - 1)
    for number in range(1, 4 * SWEEP_BATCH_SIZE, 2):
        heap.push((number,))
    assert len(heap) == 4 * SWEEP_BATCH_SIZE
    found = []
    while (first := heap.first()) is not None:
        assert heap.pop() == first
        found.append(first[0])
    assert found == list(range(4 * SWEEP_BATCH_SIZE))


def test_lookup_by_key_finds_events_across_all_event_log_blocks() -> None:
    event_log = EventLog(100, 2**20)
    for block in range(4):
        for number in range(EVENT_BLOCK_RECORDS):
            key = "k" if number == 1 and block != 1 else "kk"
            event_log.append(("granted", 0, 0, 1, (key,)), 1)
    event_log.append(("granted", 0, 0, 1, ("k",)), 1)
    size = EVENT_BLOCK_RECORDS
    assert len(event_log.blocks) == 4
    revisions = [2, 2 * size + 2, 3 * size + 2, 4 * size + 1]
    assert [each.revision for each in event_log.events_of_key("k", 0)] == revisions
    assert [each.revision for each in event_log.events_of_key("k", 2)] == revisions[1:]
    assert [each.revision for each in event_log.events_of_key("k", 4 * size + 1)] == []


def test_event_log_reads_do_not_skip_the_last_record_of_a_block() -> None:
    event_log = EventLog(100, 2**20)
    for number in range(1, 2 * EVENT_BLOCK_RECORDS + 1):
        key = "k" if number == EVENT_BLOCK_RECORDS else "x"
        event_log.append(("granted", 0, 0, 1, (key,)), 1)
    before = EVENT_BLOCK_RECORDS - 1
    assert [each.revision for each in event_log.events_of_key("k", before)] == [before + 1]
    assert [each.revision for each in event_log.read(before, 2)] == [before + 1, before + 2]
    assert list(event_log.events_of_key("k", before + 1)) == []
