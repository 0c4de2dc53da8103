"""Tests of the work queue of the client's thread pools."""

import os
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
