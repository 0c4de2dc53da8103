"""Tests that nodes exit with the program that started them, even if that program is killed."""

from __future__ import annotations

import asyncio
import sys
from typing import TYPE_CHECKING

import pytest

from kit.waiting import has_ended, until

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = [
    pytest.mark.timeout(240),
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="the kernel tells the nodes"),
]

PROGRAM = """
import asyncio, sys
from pathlib import Path
from holdfast_coordinator.local_cluster import LocalCluster

async def main():
    async with LocalCluster(Path(sys.argv[1]), nodes=1) as cluster:
        print(cluster.pid("n1"), flush=True)
        await asyncio.get_running_loop().create_future()

asyncio.run(main())
"""


@pytest.mark.usefixtures("node_processes")
async def test_nodes_exit_when_parent_process_is_killed(tmp_path: Path) -> None:
    program = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", PROGRAM, str(tmp_path)), stdout=asyncio.subprocess.PIPE
    )
    assert program.stdout is not None
    node = int(await program.stdout.readline())
    assert not has_ended(node)
    program.kill()
    await program.wait()
    await until(lambda: has_ended(node))
