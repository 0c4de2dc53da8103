"""Tests of the force-release that ends one reader without the others."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from holdfast.table.formats.levels import EXACT_FORCE_LEVEL
from holdfast.table.operations import ForceReleaseWithin
from holdfast_jepsen.sim.table import shared_holds, slow_cleanup
from holdfast_jepsen.sim.table.pair import Pair


@pytest.mark.slow
def test_reader_that_ends_alone_leaves_the_others_their_holds_and_a_valid_fence():
    """The lock table also has to agree with the reference model after every entry."""
    endings: Counter[bool] = Counter()
    for seed in range(6):
        rng, pair = random.Random(seed), Pair(slow_cleanup.LIMITS, EXACT_FORCE_LEVEL)  # noqa: S311 -- a reproducible walk
        model = pair.model
        for _ in range(250):
            key = rng.choice(shared_holds.SHARED_KEYS)
            readers = [each for each in model.holding(key) if each.terms.mode == "shared"]
            if not readers or rng.random() < 0.9:
                operation = shared_holds.draw_operation(rng, model)
                pair.step([("n1", "next", operation)], rng.choice((0, 0, 0, 0, 20)), 1)
                pair.agree()
                continue
            ended = rng.choice(readers)
            others = [(k, r) for k in ended.keys for r in model.holding(k) if r is not ended]
            force = ForceReleaseWithin(key, ended.token, "stuck", "olga", ("",), alone=True)
            pair.step([("n1", "next", force)], 0, 1)
            pair.agree()
            assert ended.floor is not None
            assert others or ended.floor > ended.token
            for shared_key, other in others:
                assert other in model.holding(shared_key)
                assert other.fences[other.keys.index(shared_key)] >= ended.floor
            endings[bool(others)] += 1
    assert min(endings[True], endings[False]) >= 3
