"""One PostgreSQL with its default durability, for `once` and for DBOS."""

from __future__ import annotations

import asyncio
import contextlib
import importlib.util
from pathlib import Path
from typing import Any

import psycopg

from holdfast_jepsen.servers.postgres import PostgresServer
from peers import PACKAGES


class Server:
    """See `peers.Server`. The address is a URL. The data is in a temporary folder, which the server's user can enter."""

    title = "PostgreSQL"
    serves_from_subprocesses = True

    def __init__(self) -> None:
        self._server = PostgresServer(["max_connections=400"])
        self._stack = contextlib.ExitStack()
        self._pid, self._version = 0, ""

    def missing(self) -> str | None:
        return None if importlib.util.find_spec("dbos") else f"dbos: {PACKAGES}"

    async def start(self, directory: Path) -> None:
        await asyncio.to_thread(self._stack.enter_context, self._server)
        with psycopg.connect(self.address) as connection:
            ((lines,),) = connection.execute("SELECT pg_read_file('postmaster.pid')")
            self._version = (connection.info.parameter_status("server_version") or "").split()[0]
        self._pid = int(lines.split()[0])

    @property
    def address(self) -> Any:
        return self._server.url().replace("+psycopg", "")

    @property
    def pids(self) -> list[int]:
        return [self._pid]

    def version(self) -> str:
        return self._version

    async def stop(self) -> None:
        await asyncio.to_thread(self._stack.close)
