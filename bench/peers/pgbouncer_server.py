"""One PostgreSQL behind PgBouncer in transaction mode. The CPU time of both counts as the server's."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any, Final

from holdfast_jepsen.servers.pgbouncer import INSTALLERS, PgBouncerServer, find_pgbouncer
from peers import postgres_server

POOL_SIZE: Final = 20
PREPARES_SINCE: Final = (1, 24)
"""The first version of PgBouncer that supports prepared statements in its default settings."""


class Server(postgres_server.Server):
    """See `peers.Server`. The address is the pooler's URL, and the version is PgBouncer's."""

    def __init__(self, *, is_current: bool) -> None:
        super().__init__()
        self.title = "the current PgBouncer" if is_current else "the older PgBouncer"
        self._pooler = PgBouncerServer(self._server, pool_size=POOL_SIZE, is_current=is_current)

    def missing(self) -> str | None:
        is_current = self._pooler.is_current
        if find_pgbouncer(is_current=is_current):
            return None
        return f"PgBouncer: {INSTALLERS[is_current]} gets one"

    async def start(self, directory: Path) -> None:
        # The pooler starts first, because the base class queries `address`.
        await asyncio.to_thread(self._stack.enter_context, self._pooler)
        await super().start(directory)

    @property
    def address(self) -> Any:
        return self._pooler.redirect(super().address)

    @property
    def pids(self) -> list[int]:
        pooler = self._pooler.process
        return [] if pooler is None else [*super().pids, pooler.pid]

    @property
    def supports_prepared_statements(self) -> bool:
        return tuple(map(int, self.version().split(".")[:2])) >= PREPARES_SINCE

    def version(self) -> str:
        return self._pooler.read_version()
