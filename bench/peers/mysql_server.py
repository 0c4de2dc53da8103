"""One MySQL or MariaDB with its default durability, for `once`."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path

from holdfast_jepsen.servers.mysql import MariadbServer, MysqlServer


class Server:
    """See `peers.Server`. `title` is "MySQL" or "MariaDB". The address is a URL without TLS, as PostgreSQL's is."""

    def __init__(self, title: str) -> None:
        self.title = title
        self.address = ""
        self._server = {"MySQL": MysqlServer, "MariaDB": MariadbServer}[title](
            ["max-connections=400"]
        )
        self._stack = contextlib.ExitStack()

    def missing(self) -> str | None:
        return None if self._server.home.exists() else "its programs: tools/install/get_mysql.sh"

    async def start(self, directory: Path) -> None:
        await asyncio.to_thread(self._stack.enter_context, self._server)
        self.address = f"{self._server.new_database()}?ssl_disabled=true"

    @property
    def pids(self) -> list[int]:
        return [] if self._server.process is None else [self._server.process.pid]

    def version(self) -> str:
        return str(self._server.query("SELECT VERSION()")[0][0]).partition("-")[0]

    async def stop(self) -> None:
        await asyncio.to_thread(self._stack.close)
