"""Tests of Redis transactions mixed with all other operations against the reference model, at format levels 6 and 7."""

from __future__ import annotations

import dataclasses
import random
from collections import Counter

import pytest

from holdfast.table.operations import (
    KEEP_TTL,
    Acquire,
    ForceRelease,
    RedisListing,
    RedisRead,
    RedisTransaction,
    RedisWrite,
)
from holdfast_jepsen.model.reference.redis_keys import version_of
from holdfast_jepsen.sim.table.operations import KEYS, TIGHT, WIDE, Aimed, walk_operation
from holdfast_jepsen.sim.table.pair import Pair


def draw_transaction(rng, model):
    """Return a random transaction whose preconditions hold now. Earlier operations in the same entry may invalidate them."""
    writes = [
        RedisWrite(
            key,
            rng.choice((None, b"x", b"x", b"y")),
            rng.choice((None, KEEP_TTL, 30, 200, 700)),
            is_new=rng.random() < 0.1,
        )
        for key in rng.sample(KEYS, rng.randint(1, 2))
    ]
    reads = [
        RedisRead(key, version_of(model, key), rng.choice((None, model.token, model.token - 2)))
        for key in rng.sample(KEYS, rng.randint(0, 2))
    ]
    revision = max(0, len(model.event_log) - rng.randint(0, 1))
    listing = RedisListing(rng.choice(KEYS).encode(), revision) if rng.random() < 0.2 else None
    return RedisTransaction(tuple(writes), tuple(reads), "port", listing=listing)


def draw_operation(rng, model, number):
    chance = rng.random()
    if chance < (0.1 if model.level >= 6 else 0.7):
        keys, ttl_ms = (
            rng.sample(KEYS, rng.randint(1, 2)),
            rng.choice((700, model.limits.ttl_ms_max)),
        )
        return Acquire(tuple(keys), f"redis:{number}", ttl_ms, owner="port", context="x")
    if model.level < 6 or chance < 0.55:
        return draw_transaction(rng, model)
    if model.level >= 7 and chance > 0.95:
        return Aimed("set limits", rng.randrange(1000))
    return (
        ForceRelease(rng.choice(KEYS), None, "hung", "olga")
        if chance < 0.6
        else walk_operation(rng)
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "limits", [WIDE, dataclasses.replace(TIGHT, redis_keys_max=2)], ids=["wide", "tight"]
)
def test_random_walks_with_redis_transactions_match_reference_model(limits):
    met = Counter()
    for seed in range(12):
        rng, pair = random.Random(seed), Pair(limits, 5)  # noqa: S311 - a reproducible walk
        for number in range(80):
            pair.level = 5 if number < 2 else 6 if number < 7 * seed else 7
            count = rng.choice((1, 1, 2, 4))
            sends = [
                ("n1", "next", draw_operation(rng, pair.model, f"{number}.{n}"))
                for n in range(count)
            ]
            pair.step(sends, rng.choice((0, 0, 20, 60, 200)), 1)
            rng.choice((pair.build_store, pair.attach_store, pair.restore_beside_store))()
            pair.agree()
            if rng.random() < 0.1:
                pair.restore()
        pair.agree_on_reads()
        met += pair.met
    assert met["Applied"] > 100
    assert met["refused conflict"] > 50
    assert met["later Granted"] > 0
    assert met["limit redis_keys_max"] > 0 or limits is WIDE


@pytest.mark.parametrize(("level", "size"), [(7, 4 * 1024), (8, 256 * 1024)])
def test_value_size_limit_of_each_level_matches_reference_model(level, size):
    pair = Pair(WIDE, level)
    for value in (b"v" * (size + 1), b"v" * size):
        pair.step([("n1", "next", RedisTransaction((RedisWrite(KEYS[0], value),)))], 0, 1)
    assert (pair.met["refused bad_request"], pair.met["Applied"]) == (1, 1)
