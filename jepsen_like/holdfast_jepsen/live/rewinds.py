"""The fault `rewind`: a store goes back by a second or two, while its clients live on.

    time 0  the store is copied while a client holds a lock
    time 1  the client releases the lock
    time 2  the copy replaces the store, and the hold is back in a session that is still renewed

Such a run is judged by `endings`, and on SQL also by the order of tokens. The store also forgets grants; the package `failovers`
checks that their holders keep them.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import sqlite3
from typing import TYPE_CHECKING, Final, Protocol

import holdfast
from holdfast_jepsen.live.endings import list_open_locks
from holdfast_jepsen.live.processes import pause_with_children, poll, run_command
from holdfast_jepsen.rng import Rng

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from holdfast_jepsen.nemesis.schedule import Fault
    from holdfast_jepsen.servers import TemporaryServer
    from holdfast_jepsen.servers.redis import RedisServer

REWIND: Final = "rewind"
LOST_SECONDS: Final = (1.0, 2.0)
GRANT_TIMEOUT_SECONDS: Final = 30.0
"""The time for a grant, before and after a rewind. A store that has noticed a loss first pauses its grants."""


class Backup(Protocol):
    """A way to take a running store back to an earlier state."""

    async def take(self) -> None:
        """Keep the store's present state."""

    async def restore(self) -> None:
        """Replace the store's state with the kept one, and return when the store serves again."""


class SqliteBackup:
    """A copy of a SQLite database, as `.backup` and `.restore` of the command `sqlite3` make and restore it."""

    def __init__(self, database: Path) -> None:
        self._database = database
        self._copy = database.with_name(f"copy-of-{database.name}")

    async def take(self) -> None:
        """Copy the database."""
        await asyncio.to_thread(_copy_database, self._database, self._copy)

    async def restore(self) -> None:
        """Write the copy into the database, which the clients keep open."""
        await asyncio.to_thread(_copy_database, self._copy, self._database)


def _copy_database(source: Path, target: Path) -> None:
    with (
        contextlib.closing(sqlite3.connect(source)) as reading,
        contextlib.closing(sqlite3.connect(target)) as writing,
    ):
        reading.backup(writing)


class DiskSnapshot:
    """A snapshot of the data directory of a PostgreSQL, MySQL or MariaDB server, from which it recovers as after a crash."""

    def __init__(self, server: TemporaryServer) -> None:
        self._server = server
        self._data = server.directory / "data"
        self._copy = server.directory / "snapshot"

    async def take(self) -> None:
        """Copy the files while the server is paused."""
        assert self._server.process is not None
        async with pause_with_children(self._server.process.pid):
            await asyncio.to_thread(run_command, "cp", "-a", str(self._data), str(self._copy))

    async def restore(self) -> None:
        """Crash the server, and start it on the copied files."""
        await asyncio.to_thread(self._server.crash)
        await asyncio.to_thread(shutil.rmtree, self._data)
        self._copy.rename(self._data)
        await asyncio.to_thread(self._server.start)


class RedisSnapshot:
    """A dump file of a Redis server, which it loads at its next start."""

    def __init__(self, server: RedisServer) -> None:
        self._server = server

    async def take(self) -> None:
        """Write the file."""
        await asyncio.to_thread(self._server.execute, "SAVE")

    async def restore(self) -> None:
        """Kill the server, and start it again."""
        await asyncio.to_thread(self._server.crash)
        await asyncio.to_thread(self._server.start)


class Rewinder:
    """Injects `rewind` into the store at `url`, while it holds `turn`, which keeps other faults of the server away."""

    def __init__(self, backup: Backup, url: str, turn: asyncio.Lock) -> None:
        self._backup = backup
        self._url = url
        self._turn = turn
        self._rewinding = asyncio.Lock()

    async def rewind(self, fault: Fault, note: Callable[[str], None]) -> bool:
        """Take the store back, and return whether an ended hold came back. Do nothing if another rewind is still under way."""
        if self._rewinding.locked():
            return False
        async with self._rewinding, self._turn:
            copied = await self._wait_for_grant()
            note("the store is copied")
            await self._backup.take()
            copied |= await self._list_held_tokens()
            await asyncio.sleep(Rng(fault.draw).uniform(*LOST_SECONDS))
            ended = copied - await self._list_held_tokens()
            await self._backup.restore()
            revived = ended & await self._list_held_tokens()
            note(f"the copy has replaced the store, and {len(revived)} ended holds are back")
            await self._wait_for_grant()
        return bool(revived)

    async def _wait_for_grant(self) -> set[int]:
        """Wait until the store grants a lock, and return the tokens of the holds that are new."""
        known = await self._list_held_tokens()

        async def list_new_tokens() -> set[int]:
            return await self._list_held_tokens() - known

        return await poll(list_new_tokens, GRANT_TIMEOUT_SECONDS)

    async def _list_held_tokens(self) -> set[int]:
        async with holdfast.connect(self._url) as observer:
            locks = await list_open_locks(observer)
        return {holder.token for each in locks for holder in each.holders}
