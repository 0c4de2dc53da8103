"""Tests that the Redis port batches the requests of clients that were answered together, and never delays a lone one."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, cast

import pytest

from holdfast.table.operations import Barrier
from holdfast_coordinator.node.types import Submission
from holdfast_coordinator.redis import request_batcher as module
from holdfast_coordinator.redis.request_batcher import BATCH_SIZE_MIN, RequestBatcher

if TYPE_CHECKING:
    from collections.abc import Sequence


class Node:
    """A fake node that records the size of each batch of submissions."""

    def __init__(self) -> None:
        self.got: list[int] = []
        self.has_some = asyncio.Event()

    def submit_all(self, submissions: Sequence[Submission], tenant: str = "") -> None:
        self.got.append(len(submissions))
        self.has_some.set()


@pytest.fixture
def node() -> Node:
    return Node()


@pytest.fixture
def batcher(node: Node, monkeypatch: pytest.MonkeyPatch) -> RequestBatcher:
    """Return a `RequestBatcher` whose delay, when it applies, lasts an hour."""
    monkeypatch.setattr(module, "BATCH_DELAY_SECONDS_MAX", 3600)
    batcher = RequestBatcher(cast("Any", node))
    batcher.latency_seconds = 10_000
    return batcher


def ask(batcher: RequestBatcher, count: int, tenant: str = "") -> list[Submission]:
    submissions = [Submission(Barrier()) for _ in range(count)]
    for each in submissions:
        batcher.submit(each, tenant)
    return submissions


async def test_batch_is_submitted_once_the_expected_number_of_requests_has_arrived(
    node: Node, batcher: RequestBatcher
) -> None:
    batcher.returning.count = BATCH_SIZE_MIN
    ask(batcher, BATCH_SIZE_MIN - 1)
    assert node.got == []
    ask(batcher, 1)
    assert node.got == [BATCH_SIZE_MIN]


async def test_requests_of_few_clients_are_submitted_without_delay(
    node: Node, batcher: RequestBatcher
) -> None:
    batcher.returning.count = BATCH_SIZE_MIN - 1
    ask(batcher, 2)
    assert node.got == [1, 1]


async def test_batch_wait_times_out_and_next_request_is_not_delayed(
    node: Node, batcher: RequestBatcher
) -> None:
    batcher.returning.count, batcher.latency_seconds = 100, 0.0
    ask(batcher, 1)
    await node.has_some.wait()
    ask(batcher, 1)
    assert node.got == [1, 1]


async def test_batcher_waits_for_late_clients_if_most_clients_joined_the_previous_batch(
    node: Node, batcher: RequestBatcher
) -> None:
    batcher.returning.count, batcher.latency_seconds = 30, 0.0
    ask(batcher, 20)
    await node.has_some.wait()
    batcher.latency_seconds = 10_000
    ask(batcher, 9)
    assert node.got == [20]
    ask(batcher, 1)
    assert node.got == [20, 10]


async def test_batch_is_split_by_tenant_and_omits_abandoned_requests(
    node: Node, batcher: RequestBatcher
) -> None:
    batcher.returning.count = BATCH_SIZE_MIN
    for each in ask(batcher, 3, "one"):
        each.abandoned = True
    ask(batcher, 2, "two")
    ask(batcher, BATCH_SIZE_MIN - 5, "three")
    assert node.got == [2, BATCH_SIZE_MIN - 5]


async def test_client_that_stops_sending_requests_delays_at_most_two_batches(
    node: Node, batcher: RequestBatcher
) -> None:
    batcher.latency_seconds = 0.0
    batcher.returning.count = 20
    for _ in range(2):
        node.has_some.clear()
        ask(batcher, 19)
        assert not node.has_some.is_set()
        await node.has_some.wait()
        batcher.returning.count += 19
    node.has_some.clear()
    ask(batcher, 19)
    assert node.has_some.is_set()
