"""Detection of recreated tables through the "origin": a PostgreSQL domain that stores the oid of the first `holdfast_store` table.

The domain survives when tables and sequences are dropped, and is included in a schema-only dump. So it distinguishes recreated
empty tables from a new store. No database object depends on the domain, it never changes, and every role can read it.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError

from holdfast.stores.sql.connections.driver_errors import get_sqlstate
from holdfast.stores.sql.schema.namespaces import DDL_DENIED, qualify_name, quote
from holdfast.stores.sql.schema.tables import ORIGIN, store

if TYPE_CHECKING:
    from sqlalchemy import Connection

log = logging.getLogger("holdfast")

_IS_REPLACED: Final = sa.text(
    "SELECT substring(typdefault FROM '[0-9]+') <> CAST(tables.oid AS text)"
    " FROM pg_catalog.pg_class AS tables JOIN pg_catalog.pg_type ON typnamespace = relnamespace"
    " WHERE tables.oid = to_regclass(:store) AND typname = :origin"
).bindparams(origin=ORIGIN)


def build_creation(schema: str) -> str:
    """Return SQL that creates the domain `holdfast_origin` if missing. It gets the same owner as the tables, so restores work."""
    table = f"{quote(schema)}.{store.name}".replace("'", "''")
    return f"""\
        DO $holdfast$ DECLARE first record; BEGIN
            SELECT oid, relnamespace, relowner INTO first FROM pg_catalog.pg_class WHERE oid = to_regclass('{table}');
            IF NOT EXISTS (SELECT FROM pg_catalog.pg_type WHERE typnamespace = first.relnamespace AND typname = '{ORIGIN}')
                AND pg_has_role(first.relowner, 'USAGE') AND has_schema_privilege(first.relnamespace, 'CREATE')
                AND (has_schema_privilege(first.relowner, first.relnamespace, 'CREATE') OR current_setting('is_superuser') = 'on')
            THEN
                EXECUTE concat('CREATE DOMAIN ', first.relnamespace::regnamespace, '.{ORIGIN} AS bigint DEFAULT ', first.oid);
                EXECUTE concat('ALTER DOMAIN ', first.relnamespace::regnamespace, '.{ORIGIN} OWNER TO ', first.relowner::regrole);
            END IF;
        END $holdfast$"""  # noqa: S608 - the name is escaped


def create(connection: Connection, schema: str) -> None:
    """Create the PostgreSQL domain `holdfast_origin`, used to detect recreated tables, if it is missing and the role may do so."""
    try:
        with connection.begin_nested():
            statement = build_creation(schema)
            connection.exec_driver_sql(statement, execution_options={"no_parameters": True})
    except DBAPIError as error:
        if get_sqlstate(error) not in DDL_DENIED:
            raise
        log.info(
            "cannot create %s, so a loss of all tables may go unnoticed: %s", ORIGIN, error.orig
        )


def were_tables_replaced(connection: Connection) -> bool:
    """Return whether `holdfast_store` was recreated: its oid differs from the oid that the domain `holdfast_origin` records."""
    return bool(connection.scalar(_IS_REPLACED, {"store": qualify_name(connection, store.name)}))
