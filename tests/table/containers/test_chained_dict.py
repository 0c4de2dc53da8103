"""Tests that the compact caches of ended locks behave like plain dicts, and stay small."""

import random
import tracemalloc

import pytest

from holdfast.table import last_holds
from holdfast.table.containers import chained_dict
from holdfast.table.formats.stored_records import StoredRecords
from holdfast.table.history import HoldAndSessionEndHistory
from holdfast.table.limits.definitions import Limits
from holdfast.table.outcomes import Previous


@pytest.mark.parametrize("seed", range(5))
def test_last_holds_match_a_dict_that_evicts_its_lowest_token(seed, monkeypatch):
    monkeypatch.setattr(chained_dict, "ITEMS_PER_DICT", 6)
    monkeypatch.setattr(last_holds, "TOKENS_PER_CHUNK", 4)
    rng, holds, model = random.Random(seed), last_holds.LastHolds(), {}  # noqa: S311 - a schedule
    for step in range(1_500):
        key, choice = f"k{rng.randrange(60)}", rng.random()
        if choice < 0.6:
            ended = rng.choice(["released", "released", "completed"])
            model[key] = Previous(step // 4 + rng.randrange(9), ended, failed=choice < 0.1)
            holds.put(key, model[key])
        elif choice < 0.8:
            model.pop(key, None)
            holds.discard(key)
        elif model:
            oldest = min(model, key=lambda each: (model[each].token, each))
            assert holds.evict_oldest() == model.pop(oldest).token
        assert list(holds.items()) == list(model.items())
        assert (len(holds), holds.get(key)) == (len(model), model.get(key))


@pytest.mark.parametrize("size", [0, 1, 5, 200])
def test_oldest_items_leave_in_insertion_order(size, monkeypatch):
    monkeypatch.setattr(chained_dict, "ITEMS_PER_DICT", 4)
    cache = chained_dict.ChainedDict()
    for number in range(1_000):
        cache.put(number, -number)
        if number >= size:
            assert cache.pop_oldest() == (number - size, size - number)
    assert list(cache) == list(range(1_000 - size, 1_000))


def test_long_lived_keys_do_not_lengthen_the_chain(monkeypatch):
    monkeypatch.setattr(chained_dict, "ITEMS_PER_DICT", 200)
    cache = chained_dict.ChainedDict()
    for number in range(20_000):
        cache.put(number, number)
        if number % 200:
            cache.pop(number - 600)
    assert len(cache._dicts) < 8
    assert max(map(len, cache._dicts)) <= 200


def test_ended_lock_takes_under_250_bytes_with_its_key(monkeypatch):
    monkeypatch.setattr(chained_dict, "ITEMS_PER_DICT", 1_365)
    limits = Limits(previous_max=3_125, endings_max=3_125)  # like the dicts, a 64th of the default
    history = HoldAndSessionEndHistory(limits, StoredRecords())
    tracemalloc.start()
    try:
        for token in range(10_000):
            history.record_hold_end(token, f"{token % 3:032}", (f"{token:032}",), "released")
        assert tracemalloc.get_traced_memory()[0] < 250 * len(history.previous)
    finally:
        tracemalloc.stop()
