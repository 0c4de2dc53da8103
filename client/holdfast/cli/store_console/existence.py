"""The check that a SQL store exists, which precedes every call of the console.

A SQL store creates whatever it misses, even for a read. A page that was left open must not cause that:

    time 0  an operator drops the tables, in order to restore a dump
    time 1  the page polls, and the store creates empty tables
    time 2  the restore fails, because its tables exist
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from holdfast.runtime.threads import DaemonThreadPool
from holdfast.stores.sql import presence
from holdfast.stores.sql.runner.database import Database
from holdfast.stores.sqlite_paths import read_sqlite_path

if TYPE_CHECKING:
    from holdfast.stores.store_address import StoreAddress


class ExistenceCheck:
    """Looks for the file and the tables of a SQL store, on a thread and a connection of its own."""

    def __init__(self, address: StoreAddress) -> None:
        self._address = address
        self._database = Database(address)
        self._thread = DaemonThreadPool("existence", 1, self._database.close)

    async def describe_absence(self) -> str | None:
        """Return what is missing and what to do, or None if the store exists. Raise the store's errors if it cannot be queried."""
        return await self._thread.submit(self._describe_absence)

    def close(self) -> None:
        """Let the thread close its connection and end."""
        self._thread.close()

    def _describe_absence(self) -> str | None:
        name = self._address.shown
        if self._address.capabilities.store == "sqlite":
            file = Path(read_sqlite_path(self._address.url))
            if not file.exists():
                return f"there is no file {file}; check the path (an absolute one has four slashes: sqlite:////var/locks.db)"
            probed = presence.probe_store(self._address, file)
            if probed is None:
                return f"{file} cannot be read as a SQLite database; check the path and its permissions"
            found = probed.found
        else:
            found = self._database.list_objects()
        if not found:
            return f"there is no store in {name}; check the address, or take a first lock there"
        missing = self._database.dialect.required_objects - found
        return presence.Presence(found, missing).describe_missing(name)
