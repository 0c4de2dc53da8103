"""Tests of how the metrics and `doctor` report the age of the last backup."""

import asyncio
import math
import re

import pytest

from holdfast.table.incarnations import begin_incarnation
from kit.command import run

from ..conftest import FakeNode
from .test_doubts import pass_seconds

pytestmark = pytest.mark.slow


async def scrape(caller):
    text = (await caller.get("/metrics")).raw.decode()
    found = re.search(r"^holdfast_backup_age_seconds (.*)", text, re.MULTILINE)
    return found and float(found[1])


async def command(caller, *words):
    return (await asyncio.to_thread(run, *words, "--endpoints", caller.url)).stdout


async def test_only_a_verified_and_delivered_backup_counts(caller, node, tmp_path):
    assert "ok      backups: there is no" in await command(caller, "doctor", "--seconds", 0.1)
    await caller.acquire("k")
    await caller.post("/v1/cluster/backup", None)
    await command(caller, "backup", tmp_path, "--keep", 1, "--pipe", "false")
    assert await scrape(caller) == math.inf
    assert "warning backups: no verified" in await command(caller, "doctor", "--seconds", 0.1)
    for _ in range(2):
        await command(caller, "backup", tmp_path, "--keep", 1)
        pass_seconds(node, 120)
        assert (await scrape(caller), node.machine.counts().sessions) == (120, 0)
    begin_incarnation(node.machine, 1, keep_holds=True)
    assert await scrape(caller) == math.inf
    node.is_ready = False
    assert await scrape(caller) is None


async def test_doctor_warns_of_a_backup_that_is_more_than_a_day_old(caller, node):
    await caller.post("/v1/cluster/backup/confirm", None)
    pass_seconds(node, 26 * 3600)
    assert await scrape(caller) == 26 * 3600
    assert "warning backups: the last" in await command(caller, "doctor", "--seconds", 0.1)


async def test_new_cluster_with_the_old_name_and_log_index_rotates_only_its_own_backups(
    serve, tmp_path
):
    for count in (1, 2):
        node = FakeNode()
        node.wall_ms += count
        caller = await serve(node)
        for _ in range(2):
            await command(caller, "backup", tmp_path, "--keep", 1)
        assert len(list(tmp_path.iterdir())) == count
