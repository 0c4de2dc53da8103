"""Tests that a large lock table behaves the same after its dictionaries are split into shards."""

import random

from holdfast.table.containers import sharded_dict
from holdfast.table.containers.sharded_dict import ShardedDict
from holdfast.table.formats.levels import HIGHEST_LEVEL
from holdfast.table.invariants import check_invariants
from holdfast.table.machine import Machine
from holdfast.table.operations import Acquire, Entry, Origin, RedisTransaction, RedisWrite, Release


def test_sharded_dict_iterates_in_insertion_order_for_ascending_tokens():
    rng = random.Random(1)  # noqa: S311 - seeded test data
    plain, token = {1: "first"}, 1
    sharded = ShardedDict(sharded_dict.shard_of_token, plain)
    for step in range(2_000):
        token += rng.choice([1, 40_000])
        chosen = rng.choice([token, *plain])
        for each in (plain, sharded):
            if step % 3 == 2:
                each.pop(chosen, None)
            else:
                each[token if step % 3 else chosen] = step
        assert (chosen in sharded, sharded.get(chosen)) == (chosen in plain, plain.get(chosen))
    assert list(sharded.items()) == list(plain.items())
    assert (len(sharded), list(sharded.values())) == (len(plain), list(plain.values()))


def replay():
    rng, machine, outcomes = random.Random(2), Machine(), []  # noqa: S311 - seeded test data
    for number in range(1, 400):
        key, holds = f"k{rng.randrange(60)}", list(machine.state.holds.values())
        operation = Acquire((key,), f"s{number}", 5_000, rng.choice([0, 500]))
        if number % 5 == 0:
            operation = RedisTransaction((RedisWrite(key, b"1", 900),))
        elif number % 4 == 0 and holds:
            hold = rng.choice(holds)
            operation = Release(hold.session, hold.token)
        entry = Entry(1, 50, ((Origin("n1", 1, number), operation),), level=HIGHEST_LEVEL)
        outcomes.append((machine.apply(entry), machine.locks("k", None, 5)))
        check_invariants(machine)
        if number % 150 == 0:
            machine = Machine.restore(machine.snapshot())
    return machine, outcomes


def test_lock_table_gives_the_same_results_and_snapshot_with_sharded_and_plain_dicts(monkeypatch):
    plain, expected = replay()
    monkeypatch.setattr(sharded_dict, "PLAIN_DICT_ITEMS_MAX", 3)
    monkeypatch.setattr("holdfast.table.formats.snapshot.STEP_ITEMS", 2)
    sharded, outcomes = replay()
    assert type(sharded.state.holds) is type(sharded.state.occupants) is ShardedDict
    assert outcomes == expected
    assert sharded.snapshot() == plain.snapshot()


def test_sharding_a_dict_bypasses_the_slow_insertion_of_single_items(monkeypatch):
    monkeypatch.setattr(ShardedDict, "__setitem__", None)
    items = {number << 15: number for number in range(9)}
    sharded = ShardedDict(sharded_dict.shard_of_token, items)
    assert (len(sharded), list(sharded.items())) == (9, list(items.items()))
