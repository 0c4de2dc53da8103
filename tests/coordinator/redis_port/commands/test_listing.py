"""Tests that KEYS and SCAN are complete, bounded, and limited to what the caller may read."""

from __future__ import annotations

import hashlib

from holdfast.table.operations import Acquire
from holdfast_coordinator.access import (
    AccessSettings,
    IdentitySettings,
    PermissionSettings,
    parse_access,
)
from holdfast_coordinator.redis import view

from ..conftest import Port, said


async def fill(say, count):
    names = [b"key:%d" % number for number in range(count)]
    await say("MSET", *(word for name in names for word in (name, 1)))
    return set(names)


async def test_a_scan_over_several_nodes_finds_each_key_while_others_change(say, node):
    kept, found, cursor, calls = await fill(say, 300), [], b"0", 0
    nodes = [say, Port(node).connect()]
    while calls == 0 or cursor != b"0":
        cursor, names = await nodes[calls % 2]("SCAN", cursor, "MATCH", "key:*", "COUNT", 20)
        found += names
        await say.pipeline(
            ["SET", f"new:{calls}", 1], ["DEL", *names[:5], "none"], ["SET", "key:7", calls]
        )
        calls += 1
    assert sorted(found) == sorted(kept)
    assert calls > 10


async def test_scan_filters_by_type_and_rejects_bad_options(say):
    await say.pipeline(["SET", "text", 1], ["HINCRBY", "hash", "me", 1])
    assert await say("SCAN", 0, "TYPE", "HASH") == [b"0", [b"hash"]]
    for words in (["x"], [0, "COUNT", 0], [0, "MATCH"], [0, "SOON", 1]):
        assert said(await say("SCAN", *words)).startswith("ERR")


async def test_keys_command_is_refused_on_a_large_keyspace_while_scan_works(say, monkeypatch):
    await fill(say, 1_000)
    monkeypatch.setattr(view, "WORK_MAX", 3_000)
    assert "use SCAN instead of KEYS" in said(await say("KEYS", "*"))
    assert len((await say("SCAN", 0))[1]) >= 10


async def test_a_pattern_with_many_stars_does_not_backtrack(say):
    await say("SET", "a" * 500, 1)
    assert await say("KEYS", "*a" * 200 + "*b") == []


async def test_keys_and_scan_list_only_permitted_keys_that_were_set_by_redis_clients(
    say, connect, node
):
    await say("MSET", "mine/a", 1, "theirs/a", 1)
    node.apply(Acquire(("mine/native",), "native", 5_000))
    may = [PermissionSettings(["acquire"], ["mine/"])]
    identity = IdentitySettings("payments", [hashlib.sha256(b"token").hexdigest()], [], may)
    limited = connect(parse_access(AccessSettings([identity]), by_certificate=False))
    await limited("AUTH", "token")
    assert await limited("KEYS", "*") == [b"mine/a"]
    assert await limited("SCAN", 0) == [b"0", [b"mine/a"]]
