"""Tests of the work queue of the client's thread pools."""

import os
from collections import deque
from concurrent.futures import ThreadPoolExecutor

import pytest

from holdfast.runtime.threads import QUEUED_CALLS_MAX
from holdfast.runtime.work_queue import PipeQueue


def test_a_full_pipe_queue_gives_each_item_to_one_thread():
    queue = PipeQueue()
    for item in range(QUEUED_CALLS_MAX):
        queue.put(item)
    assert (queue.qsize(), queue.get()) == (QUEUED_CALLS_MAX, 0)
    with ThreadPoolExecutor(4) as pool:
        parts = pool.map(lambda _: [queue.get() for _ in range(QUEUED_CALLS_MAX // 4)], range(4))
        queue.put(QUEUED_CALLS_MAX)
        assert sorted(item for part in parts for item in part) == list(
            range(1, QUEUED_CALLS_MAX + 1)
        )


def test_a_dropped_pipe_queue_closes_its_pipe():
    queue = PipeQueue()
    queue.put(1)
    (pipe,) = [(each.reader, each.writer) for each in queue._pipes]
    del queue
    for descriptor in pipe:
        with pytest.raises(OSError, match="Bad file descriptor"):
            os.fstat(descriptor)


def test_item_of_a_signal_handler_is_served_while_the_interrupted_call_waits():
    queue, served = PipeQueue(), []

    class InterruptedItems(deque):
        def append(self, item):
            super().append(item)
            if item == "interrupted":
                queue.put("of the handler")
                os.set_blocking(queue._pipe().reader, False)
                served.extend([queue.get(), queue.get()])

    queue._items = InterruptedItems()
    queue.put("interrupted")
    assert served == ["interrupted", "of the handler"]
