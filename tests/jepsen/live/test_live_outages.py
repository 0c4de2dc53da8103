"""Tests of outage faults in live runs: the hung disk, the round-robin proxy, and the verdict on lost locks."""

from __future__ import annotations

import asyncio
import sys
from contextlib import AsyncExitStack
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from holdfast.locks.settings import TTL_SECONDS
from holdfast_jepsen.live import lock_holders
from holdfast_jepsen.live.disks import slow_disk
from holdfast_jepsen.live.nemesis import outages
from holdfast_jepsen.live.net.round_robin_proxy import round_robin_proxy
from holdfast_jepsen.live.verdict import LiveResult
from holdfast_jepsen.nemesis import live_schedule
from holdfast_jepsen.nemesis.schedule import Fault
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.units import SECOND
from interruption.local_nodes import local_nodes

if TYPE_CHECKING:
    from pathlib import Path

BOUND_SECONDS = 60.0


def test_fault_plan_has_each_outage_kind_once_and_each_outlasts_the_default_lease() -> None:
    faults = live_schedule.draw_consecutive(
        1, seconds=60.0, kinds=live_schedule.parse_kinds(["outages", "kill"])
    )
    assert sorted(fault.kind for fault in faults) == sorted(live_schedule.OUTAGES)
    assert all(fault.duration > TTL_SECONDS * SECOND for fault in faults)


async def test_hung_disk_fault_blocks_fdatasync_until_the_fault_is_lifted(tmp_path: Path) -> None:
    if (reason := slow_disk.unavailable_reason()) is not None:
        assert outages.unsupported_faults() == dict.fromkeys(live_schedule.DISK_OUTAGES, reason)
        pytest.skip(reason)
    disk = slow_disk.SlowDisk(tmp_path / "control")
    disk.set_delay(slow_disk.HUNG)
    program = (
        f"import os; os.fdatasync(os.open({str(tmp_path / 'file')!r}, os.O_CREAT | os.O_RDWR))"
    )
    process = await asyncio.create_subprocess_exec(*disk.launcher, sys.executable, "-c", program)
    try:
        async with asyncio.timeout(BOUND_SECONDS):
            while not disk.delayed_syncs:  # noqa: ASYNC110 - another process decides
                await asyncio.sleep(0.01)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(process.wait(), 0.1)
    finally:
        disk.set_delay(0.0)
        assert await asyncio.wait_for(process.wait(), BOUND_SECONDS) == 0


async def test_proxy_routes_requests_round_robin_and_skips_a_node_that_is_down() -> None:
    async def tell_port(request: web.BaseRequest) -> web.Response:
        return web.Response(text=str(request.url.port))

    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(RawTestServer(tell_port)) for _ in range(2)]
        first, second = (str(node.port) for node in nodes)
        urls = [f"http://127.0.0.1:{port}" for port in (first, second)]
        proxy = await stack.enter_async_context(round_robin_proxy(urls))
        http = await stack.enter_async_context(aiohttp.ClientSession())

        async def ask(times: int) -> list[str]:
            return [await (await http.get(proxy)).text() for _ in range(times)]

        assert await ask(4) == [first, second, first, second]
        await nodes[0].close()
        assert await ask(2) == [second, second]


@pytest.mark.release
@pytest.mark.parametrize("loses", [False, True])
async def test_lock_lost_by_a_healthy_holder_during_an_outage_is_reported_as_a_failure(
    monkeypatch: pytest.MonkeyPatch, loses: bool
) -> None:
    monkeypatch.setattr(lock_holders, "STAGGER_SECONDS", 0.0)
    monkeypatch.setattr(outages, "RECOVERY_SECONDS", 0.0)
    groups: list[lock_holders.Holders] = []
    create = lock_holders.Holders
    monkeypatch.setattr(lock_holders, "Holders", lambda: groups.append(create()) or groups[-1])
    async with local_nodes() as nodes, aiohttp.ClientSession() as http:

        async def outage(*_: object) -> bool:
            grant = groups[0].grants[0]
            if loses:
                body = {
                    "key": grant.key,
                    "token": grant.token,
                    "operator": "test",
                    "reason": "test",
                }
                async with http.post(f"{nodes.urls[0]}/v1/locks/force-release", json=body) as done:
                    assert done.status == 200, await done.text()
                async with asyncio.timeout(BOUND_SECONDS):
                    while not grant.is_lost:  # noqa: ASYNC110 - the client learns of it in its own time
                        await asyncio.sleep(0.01)
            return True

        async def leader() -> str:
            return "n1"

        cluster: Any = SimpleNamespace(
            urls=[each.url for each in nodes.relays.values()], leader=leader, small_disks={}
        )
        nemesis = outages.OutageNemesis(cluster, None, LiveResult(), lambda line: None, lambda: 7)
        assert await nemesis._with_holders(outage, Fault(0, "silent-leader", 1, 1), Rng(1))
    expected = ["healthy direct holders lost 1 of 6 locks in silent-leader"]
    assert nemesis.result.violations == (expected if loses else [])
    assert [each.at for each in nemesis.result.violations] == [7] * loses
