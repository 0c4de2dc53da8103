"""Tests that the demo's message queue delivers at least once under any worker failure. Time is passed as an argument."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast_demo.messages.message_file import Message
from holdfast_demo.messages.message_queue import MessageQueue
from holdfast_demo.provider.provider_rules import Webhook


def message(number: int, customer: str = "c") -> Message:
    return Message(f"p-{number}", customer, "collect", 5, "EUR")


@pytest.fixture
def queue() -> MessageQueue:
    return MessageQueue([message(1), message(2)], visibility_seconds=5.0)


def test_messages_are_delivered_in_order_and_not_redelivered_after_an_ack(
    queue: MessageQueue,
) -> None:
    for number in (1, 2):
        delivery = queue.take_next_delivery("w", 0.0)
        assert delivery is not None
        assert (delivery.message.payment, delivery.delivery_count) == (f"p-{number}", 1)
        assert queue.ack(delivery.number, 1.0)
    assert queue.take_next_delivery("w", 1.0) is None
    assert queue.is_done
    assert queue.redelivered == 0


def test_unacked_message_is_redelivered_first_after_visibility_timeout(queue: MessageQueue) -> None:
    old = queue.take_next_delivery("frozen", 0.0)
    assert old is not None
    assert queue.next_timer_expiry() == 5.0
    again = queue.take_next_delivery("other", 5.0)
    assert again is not None
    assert (again.index, again.delivery_count) == (old.index, 2)
    assert not queue.ack(old.number, 5.1)
    assert not queue.is_done
    assert queue.ack(again.number, 5.2)
    assert (queue.acknowledged, queue.redelivered) == (1, 1)


def test_ack_after_visibility_timeout_is_rejected(queue: MessageQueue) -> None:
    delivery = queue.take_next_delivery("w", 0.0)
    assert delivery is not None
    assert not queue.ack(delivery.number, 5.0)
    assert queue.acknowledged == 0


def test_requeued_message_is_redelivered_after_delay(queue: MessageQueue) -> None:
    first = queue.take_next_delivery("w", 0.0)
    second = queue.take_next_delivery("w", 0.0)
    assert first is not None
    assert second is not None
    assert queue.requeue_with_delay(first.number, 1.0, 0.5)
    assert not queue.requeue_with_delay(first.number, 1.0, 0.5)
    assert queue.take_next_delivery("w", 1.4) is None
    assert queue.next_timer_expiry() == 1.5
    again = queue.take_next_delivery("w", 1.5)
    assert again is not None
    assert again.index == first.index


def test_messages_of_dead_worker_are_redelivered_immediately(queue: MessageQueue) -> None:
    lost, kept = queue.take_next_delivery("dead", 0.0), queue.take_next_delivery("alive", 0.0)
    assert lost is not None
    assert kept is not None
    assert queue.requeue_from_worker("dead", 1.0) == 1
    again = queue.take_next_delivery("alive", 1.0)
    assert again is not None
    assert again.index == lost.index
    assert queue.ack(kept.number, 1.0)


def test_dead_lettered_message_counts_as_finished_and_keeps_its_rejection_reason(
    queue: MessageQueue,
) -> None:
    delivery = queue.take_next_delivery("w", 0.0)
    assert delivery is not None
    assert queue.dead_letter(delivery.number, 0.0, "nothing to refund")
    assert not queue.dead_letter(delivery.number, 0.0, "again")
    assert queue.rejected == {delivery.index: "nothing to refund"}
    assert queue.acknowledged == 1


def test_queue_reports_which_orders_and_lock_keys_still_have_unacked_messages() -> None:
    queue = MessageQueue([message(1), message(1), message(2, "other")], visibility_seconds=5.0)
    assert queue.count_unacknowledged(message(1).order) == 2
    assert queue.has_other_lock_keys("customers/other")
    for _ in range(2):
        delivery = queue.take_next_delivery("w", 0.0)
        assert delivery is not None
        queue.ack(delivery.number, 0.0)
    assert queue.count_unacknowledged(message(1).order) == 0
    assert not queue.has_other_lock_keys("customers/other")
    assert queue.has_other_lock_keys(None)


@given(st.integers(0, 2**32), st.integers(1, 12))
def test_every_message_is_acked_exactly_once_under_random_worker_faults(
    seed: int, size: int
) -> None:
    rng = random.Random(seed)  # noqa: S311 - a schedule
    queue = MessageQueue([message(number) for number in range(size)], visibility_seconds=2.0)
    now, held, acknowledged = 0.0, [], []
    for step in range(2000):
        if queue.is_done:
            break
        now += rng.random()
        delivery = queue.take_next_delivery(rng.choice("ab"), now)
        if delivery is not None:
            held.append(delivery)
        if not held:
            continue
        delivery = held.pop(rng.randrange(len(held)))
        fate = rng.random() if step < 1000 else 0.0
        if fate < 0.4:
            acknowledged += [delivery.index] * queue.ack(delivery.number, now)
        elif fate < 0.6:
            queue.requeue_with_delay(delivery.number, now, rng.random())
        elif fate < 0.7:
            queue.requeue_from_worker(rng.choice("ab"), now)
    assert queue.is_done
    assert sorted(acknowledged) == list(range(size))


def test_webhook_is_delivered_first_and_again_but_not_counted_as_a_message(queue):
    webhook = Webhook("succeeded", message(1), "psp-1")
    queue.add(webhook)
    assert queue.take_next_delivery("frozen", 0.0).message == webhook
    again = queue.take_next_delivery("w", 5.0)
    assert (again.message, queue.has_webhooks) == (webhook, True)
    assert queue.ack(again.number, 5.0)
    assert (queue.has_webhooks, queue.acknowledged, queue.redelivered) == (False, 0, 0)


@pytest.mark.parametrize(("to_back", "first"), [(False, 1), (True, 2)])
def test_requeued_message_precedes_new_ones_unless_it_is_sent_to_the_back(queue, to_back, first):
    queue.requeue_with_delay(queue.take_next_delivery("w", 0.0).number, 0.0, 1.0, to_back=to_back)
    assert queue.take_next_delivery("w", 1.0).message == message(first)
