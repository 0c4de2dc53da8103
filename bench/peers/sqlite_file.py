"""A SQLite file in the place of a server."""

from __future__ import annotations

import sqlite3
from pathlib import Path


class Server:
    """See `peers.Server`. The address is a URL, and there is no process."""

    title = "SQLite"

    def __init__(self) -> None:
        self.address = ""
        self.pids: list[int] = []

    def missing(self) -> None:
        return None

    async def start(self, directory: Path) -> None:
        self.address = f"sqlite:///{directory / 'locks.db'}"

    def version(self) -> str:
        return sqlite3.sqlite_version

    async def stop(self) -> None:
        return None
