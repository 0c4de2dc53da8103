"""Tests that rights apply to a key in every Redis database, and that NOPERM names the identity, the right and the key."""

from __future__ import annotations

import hashlib

import pytest

from holdfast.table.operations import SetRedisDatabases
from holdfast_coordinator.access import (
    AccessSettings,
    IdentitySettings,
    PermissionSettings,
    parse_access,
)
from holdfast_coordinator.redis.protocol import OK

from .conftest import said

RIGHTS = {
    "shop": [PermissionSettings(["acquire"], ["pay/"])],
    "reader": [PermissionSettings(["read"], ["pay/"])],
    "everything": [PermissionSettings(["acquire"])],
    "nothing": [],
}
ACCESS = parse_access(
    AccessSettings(
        [
            IdentitySettings(name, [hashlib.sha256(name.encode()).hexdigest()], [], may)
            for name, may in RIGHTS.items()
        ]
    ),
    by_certificate=False,
)


@pytest.fixture
def log_in(connect, node):
    node.apply(SetRedisDatabases(True))

    async def log_in(name, database):
        say = connect(ACCESS)
        assert [await say("AUTH", name), await say("SELECT", database)] == [OK, OK]
        return say

    return log_in


@pytest.mark.parametrize("database", [0, 2])
async def test_rights_apply_to_the_name_in_every_database(log_in, database):
    shop, everything = await log_in("shop", database), await log_in("everything", database)
    assert await everything("SET", "other", "me") == OK
    assert await shop("SET", "pay/1", "me") == OK
    assert await shop("KEYS", "*") == [b"pay/1"]
    for words, missing in (
        (("DEL", "pay/1", "other"), "'acquire' for the key 'other'"),
        (("GET", "other"), "'read' or 'acquire' for the key 'other'"),
        (("SET", "redis-db/3/pay/1", "me"), "'acquire' for the key 'redis-db/3/pay/1'"),
        (("EVAL", "return redis.call('del', 'other')", 0), "'acquire' for the key 'other'"),
        (("SUBSCRIBE", "redisson_lock__channel:{ü}"), "'read' or 'acquire' for the key 'ü'"),
    ):
        expected = f"NOPERM the identity 'shop' lacks the right {missing}"
        assert said(await shop(*words)).startswith(expected)


async def test_changing_the_loaded_scripts_needs_a_right(log_in):
    shop, reader, nothing = [await log_in(name, 0) for name in ("shop", "reader", "nothing")]
    assert said(await nothing("SCRIPT", "LOAD", "return 1")).startswith("NOPERM")
    digest = await reader("SCRIPT", "LOAD", "return 1")
    assert "'acquire' for any key" in said(await reader("SCRIPT", "FLUSH"))
    assert await shop("EVALSHA", digest, 0) == 1
    assert await shop("SCRIPT", "FLUSH") == OK
