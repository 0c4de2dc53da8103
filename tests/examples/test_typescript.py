"""The TypeScript example compiles against openapi.yaml and keeps its lock through a leader kill."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

import holdfast
from kit.cluster import ClusterFactory
from kit.requirements import cannot_run

if TYPE_CHECKING:
    from collections.abc import AsyncIterator


ROOT = Path(__file__).parents[2]
KEY = "reports/1"
STEPS_BEYOND_TTL = 11
TYPE_CHECKS = """
import type { Schemas } from "./cluster.js";
export const minimal: Schemas["AcquireRequest"] = { key: "a", ttl_ms: 1000 };
export const attempt: Schemas["AcquireRequest"] = { key: "a", ttl_ms: 1000, attempt: { digest: "d" } };
export const top: Schemas["ReadTopRequest"] = {};
// @ts-expect-error: an acquire needs a session or a TTL.
export const incomplete: Schemas["AcquireRequest"] = { key: "a" };
"""


@pytest.fixture
def program(tmp_path: Path, external_programs: None, package_index: None) -> Path:
    """Build a copy of the example with the commands of its README."""
    npm = shutil.which("npm") or cannot_run("lock_clients", "npm is not installed")
    example = tmp_path / "examples" / "typescript"
    built = shutil.ignore_patterns("node_modules", "dist")
    shutil.copytree(ROOT / "examples" / "typescript", example, ignore=built)
    (tmp_path / "coordinator").symlink_to(ROOT / "coordinator")
    (example / "src" / "type_checks.ts").write_text(TYPE_CHECKS)
    for arguments in (["ci", "--prefer-offline", "--no-audit"], ["run", "build"]):
        subprocess.run([npm, *arguments], cwd=example, check=True)  # noqa: S603 - fixed arguments
    return example / "dist" / "worker.js"


@asynccontextmanager
async def worker(
    program: Path, endpoints: str, steps: int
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
    program: Path, new_cluster: ClusterFactory
) -> None:
    """Both use the leader, and both outlast their TTL. The holder stops when its hold is forced."""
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
            assert f"an operator ended hold {first}" in errors.decode()

        async with worker(program, endpoints, steps=1) as duplicate:
            output, _ = await duplicate.communicate()
        assert output.decode() == f"already done: finished under token {second}\n"
