"""One Redis that makes every write durable before it answers (`appendfsync always`), or one without persistence."""

from __future__ import annotations

import importlib.util
import re
import subprocess
from pathlib import Path
from typing import Any

from holdfast_jepsen.servers import programs
from peers import PACKAGES
from peers.delays import SLOW_SYNC_COMMAND
from peers.processes import Processes, find_free_ports


def program() -> Path | None:
    """None: there is none."""
    return programs.find(*programs.REDIS)


class Server:
    """See `peers.Server`. The address is the port, or a URL if the server is not `durable`."""

    title = "Redis"

    def __init__(self, *, delayed: bool = False, durable: bool = True) -> None:
        self._durable = durable
        self._delayed = delayed
        self._processes = Processes()
        self._port = 0

    def missing(self) -> str | None:
        if program() is None:
            return "redis-server: apt-get install redis-server"
        if importlib.util.find_spec("redis") is None:
            return f"redis-py: {PACKAGES}"
        return None

    async def start(self, directory: Path) -> None:
        (self._port,) = find_free_ports(1)
        await self._processes.spawn(
            "redis",
            [*(SLOW_SYNC_COMMAND if self._delayed else ()),
             program() or "redis-server", "--port", self._port, "--bind", "127.0.0.1", "--dir", directory,
             "--save", "", "--appendonly", "yes" if self._durable else "no", "--appendfsync", "always"],
            directory,
        )  # fmt: skip
        await self._processes.listening([self._port])

    @property
    def address(self) -> Any:
        return self._port if self._durable else f"redis://127.0.0.1:{self._port}/0"

    @property
    def pids(self) -> list[int]:
        return self._processes.pids

    def version(self) -> str:
        command = [str(program()), "--version"]
        told = subprocess.run(command, capture_output=True, text=True, check=True)  # noqa: S603 - a fixed command
        found = re.search(r"v=([\d.]+)", told.stdout)
        return found[1] if found else told.stdout.strip()

    async def stop(self) -> None:
        await self._processes.stop()
