"""Tests that the garbage collector does not repeatedly traverse the lock table, but still collects cycles."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Iterator

import pytest

from holdfast_coordinator.process.gc_tuning import GcTuner


class Cycle:
    def __init__(self) -> None:
        self.itself = self


@pytest.fixture
def collector() -> Iterator[GcTuner]:
    made = GcTuner(collections_per_sweep=3)
    callbacks, thresholds = list(gc.callbacks), gc.get_threshold()
    made.install()
    yield made
    gc.callbacks[:] = callbacks
    gc.set_threshold(*thresholds)
    gc.freeze()  # as tests/conftest.py had, or each full collection in a later test takes a second


@pytest.mark.slow
def test_objects_that_survive_a_full_gc_are_moved_to_the_permanent_generation(
    collector: GcTuner,
) -> None:
    gc.collect()
    assert gc.get_freeze_count() > 1_000
    table = [[number] for number in range(1_000)]
    before = gc.get_freeze_count()
    gc.collect()
    assert gc.get_freeze_count() >= before + len(table)


@pytest.mark.slow
def test_frozen_reference_cycle_is_still_freed_within_a_few_collections(
    collector: GcTuner,
) -> None:
    gc.collect()
    young = weakref.ref(Cycle())
    gc.collect()
    assert young() is None
    old_one = Cycle()
    gc.collect()
    old = weakref.ref(old_one)
    del old_one
    found = 0
    while old() is not None and found < 4:
        gc.collect()
        found += 1
    assert 0 < found < 4


def test_first_full_collection_does_not_visit_what_existed_at_the_start(request) -> None:
    imported = Cycle()
    request.getfixturevalue("collector")
    assert not any(each is imported for each in gc.get_objects())
