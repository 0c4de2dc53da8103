"""Tests that request ids are consecutive and unique, and that the settled mark never passes a pending id."""

from __future__ import annotations

import sys
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

from hypothesis import given
from hypothesis import strategies as st

from holdfast.locks.sessions.request_ids import RequestIdAllocator


def allocate(ids):
    request = SimpleNamespace()
    ids.allocate_for(request)
    return request.request_id


def test_acknowledged_id_watermark_advances_only_when_the_oldest_request_finishes():
    ids = RequestIdAllocator()
    assert [allocate(ids) for _ in range(5)] == [1, 2, 3, 4, 5]
    ids.mark_finished(2)
    ids.mark_finished(4)
    assert (ids.finished_before(5), list(ids.unfinished)) == (0, [1, 3, 5])
    ids.mark_finished(1)
    assert ids.finished_before(5) == 2
    ids.mark_finished(3)
    ids.mark_finished(3)
    assert (ids.finished_before(5), list(ids.unfinished)) == (4, [5])


@given(st.lists(st.integers(1, 9)))
def test_acknowledged_id_watermark_is_one_below_the_lowest_pending_request_id(order):
    ids = RequestIdAllocator()
    unfinished = {allocate(ids) for _ in range(10)}
    for request_id in order:
        ids.mark_finished(request_id)
        unfinished.discard(request_id)
        assert {ids.finished_before(each) for each in unfinished} == {min(unfinished) - 1}


def test_concurrent_threads_get_unique_ids_and_watermark_stays_below_pending_ids():
    ids = RequestIdAllocator()

    def work(_):
        seen = []
        for _ in range(3_000):
            request_id = allocate(ids)
            mark = ids.finished_before(request_id)
            assert min(ids.unfinished) > mark
            ids.mark_finished(request_id)
            seen.append(request_id)
        return seen

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(4) as pool:
            allocated = [each for seen in pool.map(work, range(4)) for each in seen]
    finally:
        sys.setswitchinterval(interval)
    assert sorted(allocated) == list(range(1, 12_001))
