"""Install Holdfast with the lowest versions that pyproject.toml declares, and smoke-test it: `make lowest`."""

from __future__ import annotations

import asyncio
import importlib
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

import holdfast
from holdfast_coordinator.local_cluster import LocalCluster

ROOT: Final = Path(__file__).parents[1]
OPTIONAL_MODULES: Final = (
    *(f"holdfast.contrib.{name}" for name in ("celery", "django", "starlette", "prometheus")),
    "holdfast.cli.closed_keys.workbook",
    "holdfast.stores.redis.store",
    "holdfast.stores.sql.postgresql.listener",
    "holdfast.stores.sql.mysql.engine",
    "holdfast_ledger",
)


async def exercise(directory: Path) -> None:
    """Import every extra, and take locks on a cluster and in SQLite with the command and the client."""
    for module in OPTIONAL_MODULES:
        importlib.import_module(module)
    async with LocalCluster(directory) as cluster:
        for address in (cluster.endpoints, f"sqlite:///{directory}/locks.db"):
            run(
                sys.executable,
                "-m",
                "holdfast",
                "lock",
                "--endpoints",
                address,
                "job",
                "--",
                "true",
            )
            with holdfast.connect_sync(address) as hf:
                collect = hf.once("payment")(lambda: holdfast.current_grant().fence)
                if collect() != collect():
                    raise SystemExit(f"once ran twice on {address}")
    print("The lowest declared versions work.")


def run(*command: str) -> None:
    subprocess.run(command, cwd=ROOT, check=True)  # noqa: S603 - commands of this file


def main() -> None:
    if len(sys.argv) > 1:  # this is the second run, inside the new environment
        asyncio.run(exercise(Path(sys.argv[1])))
        return
    with tempfile.TemporaryDirectory() as directory:
        uv, python = (sys.executable, "-m", "uv", "--quiet"), f"{directory}/venv/bin/python"
        run(*uv, "venv", "--python", sys.executable, f"{directory}/venv")
        lowest = ("--resolution", "lowest-direct", "-r", "pyproject.toml", "--all-extras")
        run(*uv, "pip", "install", "--python", python, *lowest, ".")
        run(python, __file__, directory)


if __name__ == "__main__":
    main()
