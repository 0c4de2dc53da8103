"""Tests that the leader delays a batch so that many callers share a log entry, but never when there are few callers."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import pytest

from holdfast.table.formats.codec import decode_entry, encode_operation
from holdfast.table.operations import Barrier, Origin
from holdfast.table.outcomes import Passed, Queued, Renewed, TableOutcome
from holdfast_coordinator.node.batch_delay import (
    BATCH_TARGET_OPERATIONS,
    EXPECTED_CALLERS_MIN,
    NEXT_REQUEST_WINDOW_NS,
    BatchDelay,
)
from holdfast_coordinator.node.batcher import LogEntryBatcher

if TYPE_CHECKING:
    from collections.abc import Sequence

MANY = 3 * EXPECTED_CALLERS_MIN
AN_HOUR_NS = 3_600 * 10**9


def outcomes(
    count: int,
    outcome: TableOutcome = Passed(),  # noqa: B008 - frozen
) -> Sequence[tuple[Origin, TableOutcome]]:
    return [(Origin("n1", 1, number), outcome) for number in range(count)]


class Leader:
    """A stub leader that owns a `BatchDelay`. `looked` is set when the `BatchDelay` wakes the leader."""

    def __init__(self) -> None:
        self.looked = asyncio.Event()
        self.batch_delay = BatchDelay(self.looked.set)


@pytest.fixture
async def leader(monkeypatch: pytest.MonkeyPatch) -> Leader:
    """Return a stub leader that expects callers' follow-up requests for up to an hour."""
    monkeypatch.setattr("holdfast_coordinator.node.batch_delay.NEXT_REQUEST_WINDOW_NS", AN_HOUR_NS)
    return Leader()


async def test_leader_delays_a_batch_until_recently_answered_clients_send_again(
    leader: Leader,
) -> None:
    batch_delay = leader.batch_delay
    batch_delay.expect_follow_up_requests(outcomes(MANY))
    assert batch_delay.should_delay(1, AN_HOUR_NS)
    assert batch_delay.should_delay(MANY - 1, AN_HOUR_NS)
    assert not batch_delay.should_delay(MANY, AN_HOUR_NS)
    batch_delay.on_entry_appended(MANY)
    assert not batch_delay.should_delay(1, AN_HOUR_NS)


async def test_batch_at_target_size_is_not_delayed(leader: Leader) -> None:
    leader.batch_delay.expect_follow_up_requests(outcomes(4 * BATCH_TARGET_OPERATIONS))
    assert leader.batch_delay.should_delay(BATCH_TARGET_OPERATIONS - 1, AN_HOUR_NS)
    assert not leader.batch_delay.should_delay(BATCH_TARGET_OPERATIONS, AN_HOUR_NS)


async def test_batch_delay_ends_when_timer_expires(leader: Leader) -> None:
    batch_delay = leader.batch_delay
    batch_delay.expect_follow_up_requests(outcomes(MANY))
    assert batch_delay.should_delay(1, 1_000_000)
    await asyncio.wait_for(leader.looked.wait(), 60)
    assert not batch_delay.should_delay(1, 1_000_000)
    batch_delay.on_entry_appended(1)
    assert not batch_delay.should_delay(1, AN_HOUR_NS), "the others do something else"


async def test_next_batch_waits_for_remaining_clients_when_most_were_in_the_previous_batch(
    leader: Leader,
) -> None:
    batch_delay = leader.batch_delay
    batch_delay.expect_follow_up_requests(outcomes(MANY))
    batch_delay.on_entry_appended(MANY - EXPECTED_CALLERS_MIN)
    assert batch_delay.should_delay(EXPECTED_CALLERS_MIN - 1, AN_HOUR_NS)
    assert not batch_delay.should_delay(EXPECTED_CALLERS_MIN, AN_HOUR_NS)


async def test_leader_stops_waiting_for_a_silent_client_after_two_delayed_batches(
    leader: Leader,
) -> None:
    batch_delay = leader.batch_delay
    waited = []
    for _ in range(6):
        batch_delay.expect_follow_up_requests(outcomes(MANY - 1))
        if not waited:
            batch_delay.expect_follow_up_requests(outcomes(EXPECTED_CALLERS_MIN))
        leader.looked.clear()
        waited.append(batch_delay.should_delay(MANY - 1, 1_000_000))
        if waited[-1]:
            await asyncio.wait_for(leader.looked.wait(), 60)
        batch_delay.on_entry_appended(MANY - 1)
    assert waited == [True, True, False, False, False, False]


async def test_batch_is_not_delayed_when_only_a_few_clients_are_active(leader: Leader) -> None:
    for _ in range(MANY):
        leader.batch_delay.expect_follow_up_requests(outcomes(EXPECTED_CALLERS_MIN - 1))
    assert not leader.batch_delay.should_delay(1, AN_HOUR_NS)


@pytest.mark.parametrize("outcome", [Renewed(1_000), Queued(1)])
async def test_renewals_and_queued_acquires_do_not_cause_a_batch_delay(
    leader: Leader, outcome: TableOutcome
) -> None:
    """The leader may delay a Raft log entry in order to include the next requests of clients that it has just served.

    It must not wait for clients that renewed a lease or joined a lock's queue, because they send nothing more for a while.
    """
    leader.batch_delay.expect_follow_up_requests(outcomes(MANY, outcome))
    assert not leader.batch_delay.should_delay(1, AN_HOUR_NS)


async def test_batch_is_not_delayed_after_an_idle_period() -> None:
    batch_delay = Leader().batch_delay
    batch_delay.expect_follow_up_requests(outcomes(MANY))
    assert not batch_delay.should_delay(1, NEXT_REQUEST_WINDOW_NS + 1)
    assert not batch_delay.should_delay(1, 1)


async def test_leader_appends_gathered_operations_as_one_entry(leader: Leader) -> None:
    now_ns = 0
    batcher = LogEntryBatcher(lambda: now_ns, wake=leader.looked.set)

    def entry() -> int | None:
        data = batcher.build_next_entry_if_due(1, last_index=1, commit_index=1, has_deadlines=False)
        return None if data is None else len(decode_entry(data).operations)

    batcher.begin_term(1)
    batcher.batch_delay.expect_follow_up_requests(outcomes(MANY))
    now_ns = AN_HOUR_NS
    barriers = [encode_operation(Barrier())] * (MANY // 2)
    batcher.enqueue("n1", 1, 1, barriers)
    assert entry() is None
    batcher.enqueue("n2", 1, 1, barriers)
    assert entry() == MANY
    batcher.enqueue("n2", 1, 1 + len(barriers), barriers[:1])
    assert entry() == 1


async def test_new_term_resets_batch_delay(leader: Leader) -> None:
    batcher = LogEntryBatcher(lambda: AN_HOUR_NS, wake=leader.looked.set)
    batcher.batch_delay.expect_follow_up_requests(outcomes(MANY))
    batcher.begin_term(2)
    assert not batcher.batch_delay.should_delay(1, AN_HOUR_NS)


async def test_delayed_batch_keeps_waiting_until_the_last_expected_request_arrives(
    leader: Leader,
) -> None:
    batch_delay = leader.batch_delay
    batch_delay.expect_follow_up_requests(outcomes(MANY))
    assert not batch_delay.is_waiting_for_more(1)  # no timer would wake the leader yet
    assert batch_delay.should_delay(1, AN_HOUR_NS)
    assert batch_delay.is_waiting_for_more(MANY - 1)
    assert not batch_delay.is_waiting_for_more(MANY)
    batch_delay.begin_term()
    assert not batch_delay.is_waiting_for_more(1)
