"""Tests that `status()`, `holdfast status` and `holdfast doctor` show the pause of a SQL or Redis store."""

from __future__ import annotations

import asyncio
import re

import pytest
import redis

import holdfast
from coordinator.console.store_scene import REDIS, find_address, start_pause
from holdfast.stores.redis.functions import PAUSE_ROW, PREFIX
from kit.command import run, run_for_json

COMMANDS = ("status", "doctor")
REASONS = {"sqlite": "table", "redis": "another server has taken over"}


@pytest.mark.parametrize("store", ["sqlite", REDIS])
def test_pause_after_a_loss_is_shown_with_its_time_and_reason_and_is_no_failure(request, store):
    address = find_address(request, store)
    asyncio.run(start_pause(address))
    with holdfast.connect_sync(address) as hf:
        pause = hf.status().pause
    assert 10 < pause.remaining <= 60
    assert REASONS[store] in pause.reason
    for command in COMMANDS:
        result = run(command, "--endpoints", address)
        assert result.exit_code == 0
        assert re.search(r"paused for another \d\d\.\d s", result.stdout)
        assert f"may have lost writes: {pause.reason}" in result.stdout
        shown = run_for_json(command, "--endpoints", address)["pause"]
        assert 0 < shown.pop("remaining_seconds") <= pause.remaining
        assert shown == {"reason": pause.reason, "is_after_loss": True}


def test_pause_that_an_operator_has_ended_is_not_shown(request):
    address = find_address(request, "sqlite")
    asyncio.run(start_pause(address))
    run_for_json("verification", "end", "--reason=test", "--operator=ada", "--endpoints", address)
    for command in COMMANDS:
        assert "paused" not in run(command, "--endpoints", address).stdout
        assert run_for_json(command, "--endpoints", address)["pause"] is None


def test_wait_of_a_new_redis_is_not_called_a_loss(redis_url):
    with redis.Redis.from_url(redis_url) as server:
        # The row of a first start, with a longer wait.
        ends_ms = (server.time()[0] + 50) * 1000
        server.hset(
            PREFIX + PAUSE_ROW, mapping={"ends": ends_ms, "reason": "it is new", "token": 0}
        )
    for command in COMMANDS:
        output = run(command, "--endpoints", redis_url).stdout
        assert re.search(r"paused for another \d+\.\d s: it is new", output)
        assert "lost" not in output
        assert run_for_json(command, "--endpoints", redis_url)["pause"]["is_after_loss"] is False
