"""Probes for an existing lock store, for commands that must not create one. A store with dropped tables still counts."""

from __future__ import annotations

import logging
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING

from holdfast.connection.transport import NoResponse, NotSent
from holdfast.errors import Unsuitable
from holdfast.stores.base import Refusal
from holdfast.stores.sql.connections.database import Database
from holdfast.stores.sql.dialects.base import LOCK_SECONDS
from holdfast.stores.sql.losses import witnesses
from holdfast.stores.sql.schema import tables

if TYPE_CHECKING:
    from holdfast.stores.store_address import StoreAddress

log = logging.getLogger("holdfast")


def probe_server(address: StoreAddress) -> bool | None:
    """Return whether the database server at `address` contains a lock store, or None if the database cannot be queried."""
    database = Database(address)
    try:
        return database.has_store()
    except (NotSent, NoResponse, Refusal, Unsuitable) as error:
        log.debug("could not look for a store in %s: %s", address.shown, error)
        return None
    finally:
        database.close()


def probe_sqlite(file: Path) -> bool | None:
    """Return whether a SQLite file contains a lock store, or None if it is unreadable. The file's journal mode is not changed."""
    file = file.resolve()
    if Path(f"{file}{witnesses.SUFFIX}").exists():
        return True
    try:
        # A read-only connection would leave the -wal and -shm files behind.
        opened = sqlite3.connect(f"{file.as_uri()}?mode=rw", timeout=LOCK_SECONDS, uri=True)
        with closing(opened) as connection:
            names = connection.execute("SELECT name FROM sqlite_master").fetchall()
    except sqlite3.Error as error:
        log.debug("could not look for a store in %s: %s", file, error)
        return None
    return any(name in tables.TABLE_SET.markers for (name,) in names)
