"""Tests of how the stream's outbox batches requests into frames, and when it sends them."""

from __future__ import annotations

import msgpack
import pytest

from holdfast.stores.connection.stream.outbox import Outbox


class Box:
    """An `Outbox` together with its unanswered requests and the numbers of the requests that it refused."""

    def __init__(self, operations_max: int = 512, bytes_max: int = 1_000) -> None:
        self.asked: dict[int, object] = {}
        self.refused: list[int] = []
        self.outbox = Outbox(self.asked, self._refuse)
        self.outbox.operations_max = operations_max
        self.outbox.bytes_max = bytes_max

    def _refuse(self, number: int, detail: str) -> None:
        del self.asked[number]
        self.refused.append(number)

    def ask(self, *numbers: int, size: int = 0, kind: str = "") -> None:
        for number in numbers:
            self.asked[number] = None
            self.outbox.waiting[number] = msgpack.packb([number, "x" * size])
            if kind:
                getattr(self.outbox, kind).add(number)

    def leaves(self) -> list[int]:
        frame = self.outbox.next_frame()
        return [number for number, _ in msgpack.unpackb(frame)] if frame else []


def test_requests_queue_while_two_frames_are_in_flight_and_are_then_sent_in_order() -> None:
    box = Box()
    for number in (1, 2):
        box.ask(number, number + 10)
        assert box.leaves() == [number, number + 10]
    box.ask(5, 4)
    assert box.leaves() == []
    del box.asked[11]
    assert box.leaves() == [5, 4]
    assert box.leaves() == []


def test_withdrawn_request_is_not_sent() -> None:
    box = Box()
    box.ask(1, 2)
    assert box.outbox.remove_if_unsent(1)
    assert box.leaves() == [2]
    assert not box.outbox.remove_if_unsent(2)


@pytest.mark.parametrize(("kind", "left"), [("waits", 5), ("renewals", 2)])
def test_pending_waits_and_renewals_do_not_delay_other_requests(kind: str, left: int) -> None:
    """Unanswered lease renewals, and acquires that wait for a held lock, must not delay a client's other requests.

    Waiting acquires are always sent at once. While two messages with renewals are unanswered, further renewals are
    queued, and are sent together with the next request of another kind.
    """
    box = Box()
    for number in range(5):
        box.ask(number, kind=kind)
        assert box.leaves() == ([number] if number < left else [])
    box.ask(9)
    assert box.leaves() == [*range(left, 5), 9]
    assert box.outbox.waiting == {}
    assert not box.outbox.waits | box.outbox.renewals


@pytest.mark.parametrize("operations_max", [1, 2, 512])
def test_frames_respect_node_limits_and_oversized_request_is_refused(operations_max: int) -> None:
    box = Box(operations_max=operations_max, bytes_max=100)
    box.ask(1, size=200)
    box.ask(2, 3, size=40)
    box.ask(4, size=200)
    box.ask(5, size=40)
    frames = []
    while frame := box.leaves():
        frames.append(frame)
        for number in frame:
            del box.asked[number]
    assert box.refused == [1, 4]
    assert [number for frame in frames for number in frame] == [2, 3, 5]
    assert max(map(len, frames)) == min(operations_max, 2)
