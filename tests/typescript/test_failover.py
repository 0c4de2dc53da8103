"""Tests that the TypeScript client keeps its lock, or its place in the queue, when the leader is killed."""

from __future__ import annotations

import asyncio
import subprocess
from contextlib import asynccontextmanager
from signal import Signals
from typing import TYPE_CHECKING

import pytest

import holdfast

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from kit.cluster import ClusterFactory

KEY = "reports/1"
STEPS_BEYOND_TTL = 11


@asynccontextmanager
async def worker(
    program: Path, endpoints: str, steps: int = 0
) -> AsyncIterator[asyncio.subprocess.Process]:
    process = await asyncio.create_subprocess_exec(
        "node", program, endpoints, KEY, str(steps), stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


async def next_fence(process: asyncio.subprocess.Process) -> int:
    """Wait for the worker's next step and return its fence."""
    assert process.stdout is not None
    line = await process.stdout.readline()
    assert line.startswith(b"step"), await process.communicate()
    return int(line.split()[-1])


async def test_holder_and_waiter_survive_a_leader_kill(
    project: Path, new_cluster: ClusterFactory
) -> None:
    """A TypeScript client that holds a lock and one that waits for it must both survive the death of the Raft leader.

    Both are connected to that leader, and the test continues for longer than a lease to prove that they still renew.
    """
    program = project / "holder.mjs"
    async with new_cluster() as cluster, holdfast.connect(cluster.endpoints) as hf:
        leader = (await hf.status()).leader
        assert leader is not None
        names = sorted(cluster.names, key=lambda name: name != leader)
        endpoints = ",".join(map(cluster.url, names))

        async with worker(program, endpoints, steps=120) as holder:
            first = await next_fence(holder)
            async with worker(program, endpoints, steps=1) as waiter:
                while not (await hf.read_lock(KEY)).waiters:
                    await next_fence(holder)
                await cluster.kill(leader)
                for _ in range(STEPS_BEYOND_TTL):
                    await next_fence(holder)
                lock = await hf.read_lock(KEY)
                assert [each.token for each in lock.holders] == [first]
                assert len(lock.waiters) == 1

                await hf.force_release(KEY, reason="test", operator="test")
                second = await next_fence(waiter)
                assert second > first
                assert await waiter.wait() == 0
            _, errors = await holder.communicate()
            assert "an operator has ended the hold" in errors.decode()

        async with worker(program, endpoints, steps=1) as duplicate:
            output, _ = await duplicate.communicate()
        assert output.decode() == f"finished under token {second}\n"


@pytest.mark.release
@pytest.mark.parametrize("fault", [Signals.SIGKILL, Signals.SIGTERM, Signals.SIGSTOP], ids=repr)
async def test_busy_client_strands_no_lock_when_the_node_of_its_stream_fails(
    project: Path, new_cluster: ClusterFactory, fault: Signals
) -> None:
    async with new_cluster() as cluster:
        async with holdfast.connect(cluster.endpoints) as hf:
            leader = (await hf.status()).leader
        assert leader is not None
        async with worker(project / "busy.mjs", cluster.endpoints) as busy:
            assert busy.stdout is not None
            assert await busy.stdout.readline(), await busy.communicate()
            cluster.signal(leader, fault)
            output, errors = await busy.communicate()
        if fault is Signals.SIGSTOP:
            cluster.signal(leader, Signals.SIGCONT)
    assert output.endswith(b"all keys are free\n"), errors
