"""Tests that the lock table decides a `resolve` with an expected outcome as the reference model does."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from holdfast.table.formats.levels import HIGHEST_LEVEL
from holdfast.table.limits.definitions import Limits
from holdfast.table.operations import Resolve, ResolveDone, ResolveIfUnchanged
from holdfast_jepsen.sim.table import life_cycle
from holdfast_jepsen.sim.table.pair import Pair

pytestmark = pytest.mark.slow

INVALID = (
    ResolveIfUnchanged(Resolve("a", 1, "why", "olga"), "x" * 4097),
    ResolveIfUnchanged(Resolve("a", 1, "", "olga"), "x"),
    ResolveIfUnchanged(ResolveDone("a", 1, "why", "olga", "done", 0), "x"),
)
CASES = {
    "resolve refused for another outcome",
    "resolve refused for pending=no",
    "resolve refused for pending=yes",
    "resolve refused for pending=overdue",
    "conditional Resolve repeated",
    "conditional ResolveDone repeated",
    "conditional ResolveWithNewIdempotencyKey repeated",
}


def test_random_conditional_resolutions_and_their_repeats_match_the_reference_model():
    met = Counter()
    for seed in range(8):
        rng, pair = random.Random(seed), Pair(Limits(ttl_ms_min=100), HIGHEST_LEVEL)  # noqa: S311 -- a reproducible walk
        pair.may_drop_new_events = True
        sent = list(INVALID)
        for _ in range(200):
            key, chance = rng.choice("ab"), rng.random()
            if chance < 0.15:
                sent.append(step := life_cycle.draw_conditional_resolution(rng, pair.model, key))
            elif chance < 0.3:
                step = rng.choice(sent[-4:])
            else:
                step = life_cycle.draw_next_step(rng, pair.model, key)
            pair.step([("n1", "next", step)], rng.choice((0, 0, 20, 200)), 1)
            pair.agree()
        met.update(pair.model.totals)
    assert CASES - set(met) == set()
