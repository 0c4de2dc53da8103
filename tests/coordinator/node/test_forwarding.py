"""Tests of how a node forwards and resends operations to the leader, and how the leader receives them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import msgpack
import pytest

from holdfast.table.formats.codec import decode_entry, encode_operation
from holdfast.table.operations import Acquire, Barrier, Operation, Withdraw
from holdfast_coordinator.node.batcher import LogEntryBatcher
from holdfast_coordinator.node.forwarding import (
    FORWARD_AGAIN_MS,
    OPERATIONS_PER_MESSAGE_MAX,
    RENEWAL_BATCH_DELAY_MS,
    OperationForwarder,
    UnreadableMessage,
)
from holdfast_coordinator.node.submissions import FutureSubmission, SubmissionTracker
from holdfast_jepsen.doubles.scripted_engine import ScriptedEngine, ScriptedLog

MS = 1_000_000
BOOT = 7


class Line(ScriptedEngine):
    """A scripted Raft engine whose term and connection capacity the test controls."""

    def __init__(self) -> None:
        super().__init__(ScriptedLog(), "n1", None)  # type: ignore[arg-type]  # nobody applies anything here
        self.boot_number = BOOT
        self.sent: list[tuple[str, int, int, int]] = []
        """Peer, boot, first sequence, how many."""
        self.takes = 10**9
        """Messages until the connection is full."""
        self.woken = 0
        self.on_wake: Callable[[], None] = lambda: None

    def request_round(self) -> None:
        self.woken += 1
        self.on_wake()

    def send_to_peer(self, peer: str, payload: bytes) -> bool:
        if self.takes <= 0:
            return False
        self.takes -= 1
        _, boot, first, operations = msgpack.unpackb(payload)
        self.sent.append((peer, boot, first, len(operations)))
        return True


class Node:
    """The forwarding components of node n1, which acts as follower or leader depending on `leader`."""

    def __init__(self, leader: str | None) -> None:
        self.now_ns = 10**12
        self.line = Line()
        self.submissions = SubmissionTracker()
        self.batcher = LogEntryBatcher(lambda: self.now_ns)
        self.forwarding = OperationForwarder(
            "n1", self.line, self.submissions, self.batcher, lambda: self.now_ns
        )
        self.forwarding.leader = leader

    def admit(self, *operations: Operation) -> None:
        self.submissions.admitted += [FutureSubmission(each, self.now_ns) for each in operations]

    def entry(self, term: int) -> list[tuple[str, int, int]]:
        """Build the next log entry, and return the node, boot number and sequence number of each operation in it."""
        data = self.batcher.build_next_entry_if_due(
            term, last_index=0, commit_index=0, has_deadlines=False
        )
        if data is None:
            return []
        return [(each.node, each.boot, each.sequence) for each, _ in decode_entry(data).operations]


def message(first: int, count: int = 1, *, boot: int = 1) -> bytes:
    operations = [encode_operation(Barrier())] * count
    return msgpack.packb([1, boot, first, [msgpack.unpackb(each) for each in operations]])


async def test_operations_submitted_in_one_loop_turn_share_one_message() -> None:
    node = Node("n2")
    for _ in range(3):
        node.admit(Barrier())
        node.forwarding.forward_soon()
    assert node.line.sent == []
    await asyncio.sleep(0)
    assert node.line.sent == [("n2", BOOT, 1, 3)]
    node.admit(Barrier())
    node.forwarding.forward_soon()
    await asyncio.sleep(0)
    assert node.line.sent[1:] == [("n2", BOOT, 4, 1)]
    assert node.line.woken == 0


async def test_leader_batches_own_operations_without_forwarding() -> None:
    node = Node("n1")
    node.forwarding.reset_batcher_if_new_leader(1)
    node.admit(Barrier(), Barrier())
    node.forwarding.forward_soon()
    assert node.line.woken == 1
    await asyncio.sleep(0)
    assert len(node.batcher._queue) == 0
    node.forwarding.forward_unsent()
    assert node.entry(1) == [("n1", BOOT, 1), ("n1", BOOT, 2)]
    node.forwarding.forward_unsent()
    assert node.entry(1) == []
    assert node.line.sent == []


async def test_new_leader_appends_operations_it_forwarded_earlier_before_new_ones() -> None:
    """A node that becomes leader must log the operations that it had forwarded to the old leader before any newer ones.

    time 0: n1 forwards an operation to the leader, n2.
    time 1: n2 dies, n1 becomes leader, and a client submits another operation to n1.
    """
    node = Node("n2")
    node.admit(Barrier())
    node.forwarding.forward_unsent()
    node.forwarding.leader = "n1"
    node.forwarding.reset_batcher_if_new_leader(2)
    node.forwarding.resend_outstanding()
    node.admit(Barrier())
    node.forwarding.forward_unsent()
    assert node.entry(2) == [("n1", BOOT, 1), ("n1", BOOT, 2)]
    assert node.submissions.forwarded == 2
    node.admit(Barrier())
    node.forwarding.forward_unsent()
    assert node.entry(2) == [("n1", BOOT, 3)]
    assert node.submissions.forwarded == 3


async def test_forwarder_with_nothing_to_send_does_not_wake_the_raft_engine() -> None:
    node = Node("n1")
    for _ in range(3):
        node.now_ns += FORWARD_AGAIN_MS * MS
        node.forwarding.resend_if_stalled(node.now_ns)
    assert node.line.woken == 0


async def test_operation_gets_no_sequence_number_without_leader() -> None:
    """A node must not number a client's operation for forwarding while the cluster has no leader.

    An operation without a number was certainly never sent, so the node can refuse it instead of reporting an unknown
    outcome.
    """
    node = Node(None)
    node.admit(Barrier())
    node.forwarding.forward_unsent()
    assert node.submissions.last_sequence == 0
    assert len(node.submissions.admitted) == 1


async def test_forwarding_resumes_without_duplicates_after_backpressure_from_the_connection() -> (
    None
):
    node = Node("n2")
    node.admit(*[Barrier()] * (2 * OPERATIONS_PER_MESSAGE_MAX + 1))
    node.line.takes = 1
    node.forwarding.forward_unsent()
    node.line.takes = 5
    node.forwarding.forward_unsent()
    most = OPERATIONS_PER_MESSAGE_MAX
    assert node.line.sent == [
        ("n2", BOOT, 1, most),
        ("n2", BOOT, most + 1, most),
        ("n2", BOOT, 2 * most + 1, 1),
    ]


async def test_large_operations_are_split_across_messages() -> None:
    node = Node("n2")
    keys = tuple("k" * 500 + str(number) for number in range(64))
    node.admit(*[Acquire(keys, "s" * 32, ttl_ms=1_000)] * 20)
    node.forwarding.forward_unsent()
    assert len(node.line.sent) > 1
    following = 1
    for _, _, first, count in node.line.sent:
        assert first == following
        following += count
    assert following == 21


async def test_operation_is_resent_after_timeout_without_progress() -> None:
    node = Node("n2")
    node.admit(Barrier(), Barrier())
    node.forwarding.forward_unsent()
    assert len(node.line.sent) == 1

    async def look(elapsed_ms: int) -> int:
        node.now_ns += elapsed_ms * MS
        node.forwarding.resend_if_stalled(node.now_ns)
        await asyncio.sleep(0)
        return len(node.line.sent)

    assert await look(0) == 1
    assert await look(FORWARD_AGAIN_MS - 1) == 1
    assert await look(1) == 2
    assert await look(FORWARD_AGAIN_MS - 1) == 2
    assert await look(1) == 3
    assert set(node.line.sent) == {("n2", BOOT, 1, 2)}
    del node.submissions.outstanding[1]
    assert await look(FORWARD_AGAIN_MS) == 3
    assert await look(FORWARD_AGAIN_MS - 1) == 3
    assert await look(1) == 4
    assert node.line.sent[-1] == ("n2", BOOT, 2, 1)
    del node.submissions.outstanding[2]
    assert await look(FORWARD_AGAIN_MS) == 4
    node.admit(Barrier())
    assert await look(0) == 5


async def test_node_generated_operation_waits_for_a_leader_and_keeps_its_number_when_resent() -> (
    None
):
    node = Node(None)
    future = node.forwarding.submit_internal_operation(Withdraw("n1", BOOT, 5))
    await asyncio.sleep(0)
    assert list(node.submissions.outstanding) == [1]
    assert not future.done()
    node.forwarding.leader = "n3"
    node.forwarding.resend_outstanding()
    await asyncio.sleep(0)
    assert node.line.sent == [("n3", BOOT, 1, 1)]
    node.forwarding.leader = "n2"
    node.forwarding.resend_outstanding()
    await asyncio.sleep(0)
    assert node.line.sent[1:] == [("n2", BOOT, 1, 1)]


class Timer:
    """A fake event loop timer that the test fires by hand."""

    def __init__(self, seconds: float, call: Callable[[], None]) -> None:
        self.seconds, self.call = seconds, call
        self.is_cancelled = False

    def cancel(self) -> None:
        self.is_cancelled = True


@pytest.fixture
async def timers(monkeypatch: pytest.MonkeyPatch) -> list[Timer]:
    made: list[Timer] = []

    def call_later(seconds: float, call: Callable[[], None]) -> Timer:
        made.append(Timer(seconds, call))
        return made[-1]

    monkeypatch.setattr(asyncio.get_running_loop(), "call_later", call_later)
    return made


async def test_renewals_are_batched_under_one_timer(timers: list[Timer]) -> None:
    node = Node("n2")
    for _ in range(2):
        node.admit(Barrier())
        node.forwarding.schedule_delayed_forward()
    assert [each.seconds for each in timers] == [RENEWAL_BATCH_DELAY_MS / 1000]
    timers[0].call()
    await asyncio.sleep(0)
    assert node.line.sent == [("n2", BOOT, 1, 2)]
    node.admit(Barrier())
    node.forwarding.schedule_delayed_forward()
    assert len(timers) == 2


async def test_pending_renewals_piggyback_on_next_forwarded_operation(timers: list[Timer]) -> None:
    node = Node("n2")
    node.forwarding.stop()
    node.admit(Barrier())
    node.forwarding.schedule_delayed_forward()
    node.forwarding.forward_unsent()
    assert timers[0].is_cancelled
    node.forwarding.schedule_delayed_forward()
    node.forwarding.stop()
    assert timers[1].is_cancelled


async def test_leader_batches_operations_from_several_nodes_into_one_entry() -> None:
    node = Node("n1")
    node.line.log.term = 4
    found: list[int] = []
    node.line.on_wake = lambda: found.append(len(node.batcher._queue))
    node.forwarding.receive_forwarded("n2", message(1, 2))
    node.forwarding.receive_forwarded("n3", message(5, boot=9))
    node.forwarding.reset_batcher_if_new_leader(4)
    assert found == [2, 3], "the engine may ask for an entry as soon as it is woken"
    assert node.entry(4) == [("n2", 1, 1), ("n2", 1, 2), ("n3", 9, 5)]


@pytest.mark.parametrize("is_told_first", [True, False])
async def test_leader_drops_unproposed_operations_that_it_received_in_an_earlier_term(
    is_told_first: bool,
) -> None:
    """A reelected leader must discard forwarded operations that it received in an earlier Raft term and never logged.

    The followers resend those. Operations that arrive in the new term must be kept, even if they arrive before the Raft
    layer has announced the reelection to the rest of the node.
    """
    node = Node("n1")
    node.line.log.term = 4
    node.forwarding.receive_forwarded("n2", message(1))
    node.line.log.term = 6
    if is_told_first:
        node.forwarding.reset_batcher_if_new_leader(6)
        assert len(node.batcher._queue) == 0
    node.forwarding.receive_forwarded("n3", message(1))
    assert node.entry(6) == [("n3", 1, 1)]


@pytest.mark.parametrize(
    "payload",
    [b"", message(0), message(1, boot=0), msgpack.packb([2, 1, 1, []]), message(1) + b"x"],
)
async def test_malformed_peer_message_is_rejected_without_effect(payload: bytes) -> None:
    node = Node("n1")
    with pytest.raises(UnreadableMessage):
        node.forwarding.receive_forwarded("n2", payload)
    assert (len(node.batcher._queue), node.line.woken) == (0, 0)
