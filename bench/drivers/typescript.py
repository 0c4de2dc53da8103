"""The Node.js contenders: the TypeScript client of this tree, and the npm package etcd3.

Each is built or installed in a folder of the run, so nothing but the benchmark depends on etcd3.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import shutil
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Final

from measuring import FOLDER
from rounds import LATE_SECONDS_MAX, Load, Window

from drivers.clients import TTL_SECONDS

SOURCE: Final = FOLDER.parent / "client" / "typescript"
INSTALL_SECONDS_MAX: Final = 300.0
NPM_CI: Final = ("npm", "ci", "--prefer-offline", "--no-audit", "--no-fund")


def _run(folder: Path, *command: str | Path) -> str:
    """Run a command in `folder`, and return its output."""
    return subprocess.check_output(command, cwd=folder, text=True, timeout=INSTALL_SECONDS_MAX)  # noqa: S603 - fixed commands


def read_node_version() -> str:
    return _run(FOLDER, "node", "--version").strip().removeprefix("v")


def build_client(directory: Path) -> Path:
    """Build a copy of this tree's client below `directory`, and return its entry point."""
    folder = directory / "client"
    shutil.copytree(SOURCE, folder, ignore=shutil.ignore_patterns("node_modules", "dist"))
    _run(folder, *NPM_CI)  # which also builds the package
    return folder / "dist" / "index.js"


def install_etcd3(directory: Path) -> tuple[Path, str]:
    """Install etcd3 below `directory`, and return its entry point and its version."""
    folder = directory / "etcd3"
    shutil.copytree(FOLDER / "peers" / "etcd3", folder)
    _run(folder, *NPM_CI, "--ignore-scripts")
    package = folder / "node_modules" / "etcd3"
    manifest = json.loads((package / "package.json").read_text())
    return package / manifest["main"], manifest["version"]


@contextlib.asynccontextmanager
async def start_worker(module: Path, endpoints: str, call: str, tasks: int) -> AsyncIterator[Load]:
    """Start a Node.js process that repeats a call of typescript_worker.mjs in `tasks` closed loops."""
    arguments = (module, endpoints, str(TTL_SECONDS * 1000), str(tasks), call)
    pipe = asyncio.subprocess.PIPE
    process: Any = await asyncio.create_subprocess_exec(
        "node", FOLDER / "drivers/typescript_worker.mjs", *arguments, stdin=pipe, stdout=pipe
    )

    async def run_window(seconds: float) -> Window:
        process.stdin.write(f"{seconds}\n".encode())
        async with asyncio.timeout(seconds + LATE_SECONDS_MAX):
            line = await process.stdout.readline()
        if not line:
            raise RuntimeError("the Node.js worker failed; see its error above")
        return Window(**json.loads(line))

    try:
        await run_window(0)  # waits until it has started
        yield run_window
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()
