"""The probe for an existing lock store, for commands that must neither create, repair nor migrate one, and the store's location."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from typing import TYPE_CHECKING, NamedTuple

import sqlalchemy as sa

from holdfast.errors import Unsuitable
from holdfast.runtime.logs import log
from holdfast.stores.base import Refusal
from holdfast.stores.connection.transport import NoResponse, NotSent
from holdfast.stores.sql.dialect import DIALECTS
from holdfast.stores.sql.dialect.base import LOCK_SECONDS
from holdfast.stores.sql.losses import witnesses
from holdfast.stores.sql.runner.database import Database
from holdfast.stores.sql.schema import migration, tables

if TYPE_CHECKING:
    from pathlib import Path

    from holdfast.stores.store_address import StoreAddress


class Presence(NamedTuple):
    """The names of a store's objects that exist, and of those that a read needs but that are missing."""

    found: frozenset[str]
    missing: frozenset[str]

    def describe_missing(self, shown: str) -> str | None:
        """Return what the store at the address `shown` lacks and what to do, or None if it is complete."""
        if not self.missing:
            return None
        if migration.is_outdated(self.missing):
            return (
                f"the store in {shown} lacks {migration.describe_missing(self.missing)}, as the tables of an earlier release "
                "do. The next lock migrates them: run `holdfast lock KEY true`. If the role may not alter tables, that prints "
                "the statements for an administrator, who can also use `holdfast sql-schema`"
            )
        lost = self.missing - {tables.DETAILS_COLUMN}
        return (
            f"the store in {shown} lacks {migration.describe_missing(lost)}. Unless a restore is running, records may be lost; "
            "the next lock, or `holdfast verification start`, creates empty tables"
        )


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
    return Presence(found, dialect.required_objects - found)


def format_location(address: StoreAddress) -> str:
    """Return the server, database and schema of `address` as a URL. It has no login and no other option, and so no secret."""
    url = sa.make_url(address.url)
    query = {name: url.query[name] for name in ("host", "port", "unix_socket") if name in url.query}
    if address.schema is not None:
        query["schema"] = address.schema
    place = sa.URL.create(
        url.get_backend_name(), None, None, url.host, url.port, url.database, query
    )
    return place.render_as_string()


def _list_sqlite_objects(file: Path) -> frozenset[str]:
    """Return the names of the store's objects in `file`, and that of its witness file. The journal mode is not changed."""
    # A read-only connection would leave the -wal and -shm files behind.
    opened = sqlite3.connect(f"{file.as_uri()}?mode=rw", timeout=LOCK_SECONDS, uri=True)
    with closing(opened) as connection:
        query = "SELECT name FROM sqlite_master WHERE name GLOB 'holdfast_*'"
        rows = connection.execute(f"{query} UNION ALL {migration.SQLITE_DETAILS_IN_CATALOG}")
        names = frozenset(name for (name,) in rows)
    witness = file.with_name(file.name + witnesses.SUFFIX)
    return names | {witness.name} if witness.exists() else names
