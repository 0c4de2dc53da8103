"""The migration that adds the `holdfast_records` table, and checks for access to it.

Invariants:
* The migration only adds a table and leaves the schema version alone, so earlier releases can keep sharing the database. They
  neither read nor sweep the new table.
* On PostgreSQL the table goes into the schema of `holdfast_locks` and gets the same grants. Otherwise two roles could share their
  locks and keep separate records.
* A role that cannot create or use the table still gets plain locks, and starts to use the table as soon as it can.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from sqlalchemy import MetaData, inspect, text
from sqlalchemy.exc import DBAPIError

from holdfast.errors import Unsuitable
from holdfast.stores.sql.engines import get_sqlstate
from holdfast.stores.sql.schema import locks, records

if TYPE_CHECKING:
    from sqlalchemy import Connection

log = logging.getLogger("holdfast")

_DDL_DENIED: Final = ("42501", "P0001")
"""The SQLSTATEs of denied DDL: insufficient privilege, or an exception from an event trigger."""
_HAS_RECORDS: Final = "holdfast_has_records"

_LOCKS_SCHEMA: Final = text(
    "SELECT nspname FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace"
    " WHERE pg_class.oid = to_regclass(:locks)"
).bindparams(locks=locks.name)
_GRANTS: Final = text(
    "SELECT format('GRANT %s ON %s TO %s', privilege_type, to_regclass(:records),"
    " CASE grantee WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(grantee)) END)"
    " FROM pg_class, aclexplode(coalesce(relacl, acldefault('r', relowner)))"
    " WHERE oid = to_regclass(:locks) AND privilege_type IN ('SELECT', 'INSERT', 'UPDATE', 'DELETE')"
).bindparams(locks=locks.name, records=records.name)
_IS_USABLE: Final = text(
    "SELECT bool_and(has_table_privilege(to_regclass(:records), privilege))"
    " FROM unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE']) AS privilege"
).bindparams(records=records.name)


def create_records_table(connection: Connection) -> None:
    """Create the `holdfast_records` table if it is missing and the role is allowed to.

    Call this after `schema.create` in the same transaction, whose lock keeps concurrent clients out.
    """
    if inspect(connection).has_table(records.name):
        return
    if connection.dialect.name == "sqlite":
        records.create(connection)
        return
    schema = connection.execute(_LOCKS_SCHEMA).scalar_one()
    try:
        with connection.begin_nested():
            records.to_metadata(MetaData(), schema=schema).create(connection)
            for grant in connection.execute(_GRANTS).scalars().all():
                connection.exec_driver_sql(grant, execution_options={"no_parameters": True})
    except DBAPIError as error:
        if get_sqlstate(error) not in _DDL_DENIED:
            raise
        log.info("cannot create %s, so only plain locks work: %s", records.name, error.orig)


def can_use_records_table(connection: Connection) -> bool:
    """Return whether the connection can use the `holdfast_records` table. Only a positive result is cached."""
    if connection.dialect.name == "sqlite":
        return True
    if not connection.info.get(_HAS_RECORDS):
        connection.info[_HAS_RECORDS] = connection.execute(_IS_USABLE).scalar()
    return bool(connection.info[_HAS_RECORDS])


def require_records_table(connection: Connection) -> None:
    """Raise `Unsuitable` unless the connection can use the `holdfast_records` table."""
    if not can_use_records_table(connection):
        raise Unsuitable(
            f"once, complete, resolve and closures need the table {records.name}, which this PostgreSQL role cannot "
            "create or use; nothing was recorded. Run `holdfast ls` once as a role that may create tables, or, if the "
            f"table exists, GRANT SELECT, INSERT, UPDATE, DELETE ON {records.name} to this role."
        )
