"""The migration that adds the tables `holdfast_records` and `holdfast_generations`, and checks for access to them.

Invariants:
* The migration only adds tables and leaves the schema version alone, so earlier releases can keep sharing the database. They
  neither read nor sweep a table that they do not know.
* On PostgreSQL a table goes into the schema of `holdfast_locks` and gets the same grants. Otherwise two roles could share their
  locks and keep separate records.
* A role that cannot create a table gets everything that works without it, and starts to use the table as soon as it can.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from sqlalchemy import MetaData, inspect, text
from sqlalchemy.exc import DBAPIError

from holdfast.errors import Unsuitable
from holdfast.stores.sql.engines import get_sqlstate
from holdfast.stores.sql.schema import generations, locks, records

if TYPE_CHECKING:
    from sqlalchemy import Connection, Table

log = logging.getLogger("holdfast")

_DDL_DENIED: Final = ("42501", "P0001")
"""The SQLSTATEs of denied DDL: insufficient privilege, or an exception from an event trigger."""

_LOCKS_SCHEMA: Final = text(
    "SELECT nspname FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace"
    " WHERE pg_class.oid = to_regclass(:locks)"
).bindparams(locks=locks.name)
_GRANTS: Final = text(
    "SELECT format('GRANT %s ON %s TO %s', privilege_type, to_regclass(:added),"
    " CASE grantee WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(grantee)) END)"
    " FROM pg_class, aclexplode(coalesce(relacl, acldefault('r', relowner)))"
    " WHERE oid = to_regclass(:locks) AND privilege_type IN ('SELECT', 'INSERT', 'UPDATE', 'DELETE')"
).bindparams(locks=locks.name)
_ACCESS: Final = text(
    "SELECT added, bool_and(has_table_privilege(to_regclass(added), privilege))"
    " FROM unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE']) AS privilege,"
    " unnest(CAST(ARRAY[:records, :generations] AS text[])) AS added GROUP BY added"
).bindparams(records=records.name, generations=generations.name)


def create_records_table(connection: Connection) -> None:
    """Create `holdfast_records` and its companion `holdfast_generations`, if they are missing and the role is allowed to.

    Call this after `schema.prepare_database` in the same transaction, whose lock keeps concurrent clients out.
    """
    for table in (records, generations):
        if not inspect(connection).has_table(table.name):
            _create_table(connection, table)


def _create_table(connection: Connection, table: Table) -> None:
    if connection.dialect.name == "sqlite":
        table.create(connection)
        return
    schema = connection.execute(_LOCKS_SCHEMA).scalar_one()
    try:
        with connection.begin_nested():
            table.to_metadata(MetaData(), schema=schema).create(connection)
            for grant in connection.execute(_GRANTS, {"added": table.name}).scalars().all():
                connection.exec_driver_sql(grant, execution_options={"no_parameters": True})
    except DBAPIError as error:
        if get_sqlstate(error) not in _DDL_DENIED:
            raise
        log.info("cannot create %s, so the calls that need it fail: %s", table.name, error.orig)


def can_use_records_table(connection: Connection) -> bool:
    """Return whether the connection can use the `holdfast_records` table."""
    return bool(_read_access(connection, records))


def require_records_table(connection: Connection) -> None:
    """Raise `Unsuitable` unless the connection can use the `holdfast_records` table."""
    if not can_use_records_table(connection):
        raise _build_access_error("once, complete, resolve and closures need", records)


def has_generations_table(connection: Connection) -> bool:
    """Return whether `holdfast_generations` exists.

    Raise `Unsuitable` if the role may not use it, because an attempt could then send an outdated idempotency key.
    """
    access = _read_access(connection, generations)
    if access is False:
        raise _build_access_error("once and resolve need", generations)
    return access is not None


def require_generations_table(connection: Connection) -> None:
    """Raise `Unsuitable` unless the connection can use the `holdfast_generations` table."""
    if not _read_access(connection, generations):
        raise _build_access_error("a new idempotency key needs", generations)


def _read_access(connection: Connection, table: Table) -> bool | None:
    """Return whether the role may use an added table, or None if it does not exist. Only a positive result is cached."""
    if connection.dialect.name == "sqlite":
        return True
    if not connection.info.get(table.name):
        connection.info.update({row[0]: row[1] for row in connection.execute(_ACCESS)})
    access: bool | None = connection.info[table.name]
    return access


def _build_access_error(need: str, table: Table) -> Unsuitable:
    return Unsuitable(
        f"{need} the table {table.name}, which this PostgreSQL role cannot "
        "create or use; nothing was recorded. Run `holdfast ls` once as a role that may create tables, or, if the "
        f"table exists, GRANT SELECT, INSERT, UPDATE, DELETE ON {table.name} to this role."
    )
