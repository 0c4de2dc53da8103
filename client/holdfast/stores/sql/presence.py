"""The probe for an existing lock store, for commands that must neither create nor repair one."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from typing import TYPE_CHECKING, NamedTuple

from holdfast.connection.transport import NoResponse, NotSent
from holdfast.errors import Unsuitable
from holdfast.runtime.logs import log
from holdfast.stores.base import Refusal
from holdfast.stores.sql.dialect import DIALECTS
from holdfast.stores.sql.dialect.base import LOCK_SECONDS
from holdfast.stores.sql.losses import witnesses
from holdfast.stores.sql.runner.database import Database

if TYPE_CHECKING:
    from pathlib import Path

    from holdfast.stores.store_address import StoreAddress


class Presence(NamedTuple):
    """The names of a store's objects that exist, and of the tables that a read needs but that are missing."""

    found: frozenset[str]
    missing: frozenset[str]


def probe_store(address: StoreAddress, file: Path | None) -> Presence | None:
    """Look for a store in the SQLite `file`, or else on the server at `address`. Return None if it cannot be queried."""
    try:
        if file is not None:
            dialect, found = DIALECTS["sqlite"], _list_sqlite_objects(file.resolve())
        else:
            with closing(Database(address)) as database:
                dialect, found = database.dialect, database.list_objects()
    except (NotSent, NoResponse, Refusal, Unsuitable, sqlite3.Error) as error:
        log.debug("could not look for a store in %s: %s", address.shown, error)
        return None
    return Presence(found, dialect.required_tables - found)


def _list_sqlite_objects(file: Path) -> frozenset[str]:
    """Return the names of the store's tables in `file`, and that of its witness file. The journal mode is not changed."""
    # A read-only connection would leave the -wal and -shm files behind.
    opened = sqlite3.connect(f"{file.as_uri()}?mode=rw", timeout=LOCK_SECONDS, uri=True)
    with closing(opened) as connection:
        rows = connection.execute("SELECT name FROM sqlite_master WHERE name GLOB 'holdfast_*'")
        names = frozenset(name for (name,) in rows)
    witness = file.with_name(file.name + witnesses.SUFFIX)
    return names | {witness.name} if witness.exists() else names
