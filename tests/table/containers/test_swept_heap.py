"""Tests that `LazyDeletionHeap` keeps its order while it removes dead items in bounded batches."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from holdfast.table.containers.swept_heap import SWEEP_BATCH_SIZE, LazyDeletionHeap

CHANGES = st.lists(
    st.tuples(st.sampled_from(["push", "drop", "pop"]), st.integers(0, 30)), max_size=400
)


@given(changes=CHANGES)
def test_live_items_pop_in_order_across_sweeps(changes: list[tuple[str, int]]) -> None:
    heap: LazyDeletionHeap[tuple[int, int]] = LazyDeletionHeap()
    living: set[tuple[int, int]] = set()
    for number, (change, value) in enumerate(changes):
        if change == "push":
            heap.push((value, number))
            living.add((value, number))
        elif change == "drop" and living:
            living.discard(sorted(living)[value % len(living)])
        elif living:
            while (item := heap.pop()) not in living:
                assert item < min(living)
            assert item == min(living)
            living.remove(item)
        if not heap.needs_no_sweep(0):
            heap.sweep(lambda items: [each for each in items if each in living], 4)
    assert living <= set(heap)


def test_each_sweep_examines_a_bounded_number_of_items() -> None:
    heap: LazyDeletionHeap[tuple[int]] = LazyDeletionHeap()
    for number in range(100_000):
        heap.push((number,))
    looked_at = 0

    def living(items: list[tuple[int]]) -> list[tuple[int]]:
        nonlocal looked_at
        looked_at += len(items)
        return [each for each in items if each[0] >= 100_000]

    changes = 0
    while not heap.needs_no_sweep(changes):
        looked_at, changes = 0, changes + 1
        heap.push((100_000 + changes,))
        heap.sweep(living, 4)
        assert looked_at <= SWEEP_BATCH_SIZE
    assert changes <= (100_000 + SWEEP_BATCH_SIZE) / 4 + 1
    assert set(heap) >= {(100_000 + number,) for number in range(1, changes + 1)}
