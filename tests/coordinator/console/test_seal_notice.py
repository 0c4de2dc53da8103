"""Tests that the consoles and `holdfast status --watch` show the seal of a move, and only while it is in force."""

from __future__ import annotations

import asyncio
import json

import msgspec
import pytest
from playwright.async_api import expect

import holdfast
from coordinator.console.store_scene import serve
from holdfast.table.portable import describe_seal
from kit.command import run

pytestmark = [
    pytest.mark.timeout(240),  # the first one starts the browser
    pytest.mark.asyncio(loop_scope="session"),
]

LEAVING = holdfast.MoveState("m1", "leaving", "postgresql://db.example/<b>locks", "ada")
SEAL = describe_seal(LEAVING)


async def watch_status(address, *words):
    words = ("status", "--watch", "--rounds", 1, "--endpoints", address, *words)
    result = await asyncio.to_thread(run, *words)
    assert result.exit_code == 0, result.output
    return " ".join(result.stdout.split())


async def check_seal_is_shown_until_called_off(client, address, page, link):
    await client.change_move(None, LEAVING)
    await page.goto(link)
    banner = page.locator(".notice", has_text="Sealed")
    await expect(banner).to_contain_text(SEAL.replace("`", ""))
    if address.startswith("http"):
        assert SEAL in await watch_status(address)
        assert json.loads(await watch_status(address, "--json"))["seal"] == SEAL

    await client.change_move(LEAVING, msgspec.structs.replace(LEAVING, stage="called_off"))
    await page.reload()
    await expect(page.locator(".state")).to_contain_text("live")
    await expect(banner).to_have_count(0)


@pytest.mark.release
async def test_sealed_cluster_says_where_its_locks_go(new_cluster, page):
    async with new_cluster(nodes=1) as cluster, holdfast.connect(cluster.endpoints) as client:
        link = f"{cluster.url('n1')}/ui/"
        await check_seal_is_shown_until_called_off(client, cluster.endpoints, page, link)


async def test_sealed_sql_store_says_where_its_locks_go(tmp_path, page):
    address = f"sqlite:///{tmp_path / 'locks.db'}"
    async with holdfast.connect(address) as client, serve(address) as console:
        await check_seal_is_shown_until_called_off(client, address, page, console.link())
