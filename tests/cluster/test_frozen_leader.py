"""Tests that no command calls a frozen node the leader, although its followers still do when the command starts."""

from __future__ import annotations

import asyncio
import json
from signal import SIGCONT, SIGSTOP

import pytest

from kit.command import run
from kit.waiting import until

pytestmark = pytest.mark.timeout(300)


async def ask(*words):
    """Return the command's exit code and the leader that it names. It runs in this process, so it starts before an election."""
    result = await asyncio.to_thread(run, *words, "--json")
    return result.exit_code, json.loads(result.stdout or "{}").get("leader")


@pytest.mark.parametrize(
    "words",
    [
        ("status",),
        pytest.param(("status", "--watch", "--rounds", 1), marks=pytest.mark.release),
        pytest.param(("members",), marks=pytest.mark.release),
    ],
    ids=["status", "watch", "members"],
)
async def test_command_names_no_frozen_leader_and_exits_69_without_a_quorum(new_cluster, words):
    async with new_cluster() as cluster:
        for frozen_count in (1, 2):
            everyone = ("status", "--endpoints", cluster.endpoints)
            _, leader = await until(lambda words=everyone: ask(*words), lambda found: found[1])
            follower, other = (name for name in cluster.names if name != leader)
            endpoints = ",".join(map(cluster.url, (follower, leader, other)))
            frozen = [leader, other][:frozen_count]
            for name in frozen:
                cluster.signal(name, SIGSTOP)
            code, named = await ask(*words, "--endpoints", endpoints)
            for name in frozen:
                cluster.signal(name, SIGCONT)
            assert named not in frozen
            if frozen_count == 2:
                assert (code, named) == (69, None)
