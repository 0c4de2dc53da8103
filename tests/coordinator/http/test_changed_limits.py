"""Tests that the HTTP server follows the replicated limits, and lets the lock table judge a possible retry."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest

from holdfast.protocol import stream_wire as numbers
from holdfast.table.limits.definitions import Quota
from holdfast.table.limits.limit_rules import build_set_limits

from .stream.test_stream import connected

SESSION = "a-session-of-the-worker"
ACQUIRE = "/v1/locks/acquire"


async def change(node: Any, **values: Any) -> None:
    machine = node.machine
    limits = dataclasses.replace(machine.limits, **values)
    await node.submit(build_set_limits(limits, machine.limits_revision))


async def test_a_raised_limit_applies_to_the_next_request(caller, node):
    ttl_ms = node.machine.limits.ttl_ms_max + 1
    assert (await caller.acquire("k", ttl_ms=ttl_ms)).status == 400
    await change(node, ttl_ms_max=ttl_ms)
    assert (await caller.acquire("k", ttl_ms=ttl_ms)).status == 200


@pytest.mark.parametrize(
    ("lowered", "field"), [({"keys_per_acquire_max": 1}, "keys"), ({"ttl_ms_max": 5_000}, "ttl_ms")]
)
async def test_retried_acquire_returns_the_original_grant_after_a_limit_was_lowered(
    caller, node, lowered, field
):
    body = {"keys": ["a", "b"], "session": SESSION, "ttl_ms": 60_000, "request_id": 1}
    token = (await caller.post(ACQUIRE, body)).body["token"]
    await change(node, **lowered)
    assert (await caller.post(ACQUIRE, body)).body.get("token") == token
    first_attempt = await caller.post(ACQUIRE, body | {"keys": ["c", "d"], "request_id": 2})
    assert (first_attempt.status, first_attempt.body["field"]) == (400, field)


async def test_retries_on_a_stream_succeed_after_the_limits_were_lowered(caller, node):
    opening = (numbers.OPEN, 1, SESSION, 60_000)
    acquire = (numbers.ACQUIRE, 2, SESSION, 1, ["a", "b"])
    async with connected(caller) as stream:
        before = [(await stream.ask(*entry))[:3] for entry in (opening, acquire)]
        await change(node, keys_per_acquire_max=1, ttl_ms_max=5_000)
        assert [(await stream.ask(*entry))[:3] for entry in (opening, acquire)] == before
        refused = await stream.ask(numbers.ACQUIRE, 3, SESSION, 2, ["c", "d"])
    assert (before[1][0], refused[2], refused[3]["field"]) == (numbers.ACQUIRE, 400, "keys")


async def test_quota_added_at_runtime_gets_a_metric_label_that_no_other_quota_uses(caller, node):
    caller.server.reconfigure(None, (), {"gold/": "gold", "slow/": "1"})
    await change(node, quotas=(Quota(prefix="gold/", holds=1), Quota(prefix="new/", holds=1)))
    assert caller.server.metrics.quota_labels == {"gold/": "gold", "slow/": "1", "new/": "@2"}
