"""The choice of the PostgreSQL schema that holds a set of tables, for the lock store and the ledger.

Clients that use different schemas could both hold the same lock. The search path differs between roles, so it cannot decide alone:

1. A schema that the address names is used.
2. Otherwise existing tables are used: the first on the search path, or else the only ones in the database.
3. Dropped tables are made again where their sequences or types have remained.
4. Only a database without any of these gets new tables: lock tables in `public` if that is on the search path and writable, and
   otherwise in the first schema of the path.

A schema other than `public` may be a tenant's, which can be copied for the next tenant, or dropped with everybody's records. So
a choice by rule 2 or 3 outside `public` is refused, unless the schema is on the search path and no other one has the tables. It is
never replaced by another choice, because workers of 0.8.0 follow the same rules without that refusal.

Tables are created under a lock that all clients share, and a warning names any other set. Every statement is then
qualified, through the `schema_translate_map` of its connection.

The ledger's new tables always go to the first schema of the path, and `?options=-csearch_path%3Dname` also names its schema. If
the search path already has a table `fences`, the ledger keeps its fencing tokens there.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final
from urllib.parse import quote as percent_encode

import sqlalchemy as sa
from sqlalchemy.schema import CreateSchema

from holdfast.errors import Unsuitable
from holdfast.stores.sql.postgresql import poolers
from holdfast.stores.sql.schema.namespaces import Placement, TableSet, quote

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from sqlalchemy import Connection

CREATION_LOCK: Final = 0x686F6C64
"""The id (ASCII "hold") of the advisory transaction lock that serializes table creation, the same in every release."""

PUBLIC: Final = "public"
"""The schema that all tenants and roles of a database share."""

# Every role may read the catalog, also of schemas that it may not use. Temporary tables belong to somebody's session.
_TABLES: Final = sa.text(
    "SELECT nspname, relname, ARRAY(SELECT CAST(attname AS text) FROM pg_catalog.pg_attribute"
    "  WHERE attrelid = tables.oid) AS columns, has_schema_privilege(relnamespace, 'USAGE')"
    "  AND has_table_privilege(tables.oid, 'SELECT, INSERT, UPDATE, DELETE') AS is_usable"
    " FROM pg_catalog.pg_class AS tables JOIN pg_catalog.pg_namespace AS schemas ON schemas.oid = relnamespace"
    " WHERE relname = ANY(:names) AND relkind IN ('r', 'p') AND relpersistence <> 't'"
)
_REMAINS: Final = sa.text(
    "SELECT nspname FROM pg_catalog.pg_namespace WHERE NOT starts_with(nspname, 'pg_') AND oid IN ("
    " SELECT relnamespace FROM pg_catalog.pg_class WHERE relname = ANY(:names) AND relkind = 'S'"
    " UNION SELECT typnamespace FROM pg_catalog.pg_type WHERE typname = ANY(:names) AND typtype = 'd')"
)
_SEARCH_PATH: Final = sa.text(
    "SELECT name FROM unnest(current_schemas(false)) WITH ORDINALITY AS path (name, place)"
    " WHERE NOT starts_with(name, 'pg_') ORDER BY place"
)
_MAY_CREATE: Final = sa.text("SELECT has_schema_privilege(CAST(:name AS text), 'CREATE')")
_SCHEMA_EXISTS: Final = sa.text("SELECT 1 FROM pg_catalog.pg_namespace WHERE nspname = :name")


def choose_schema(connection: Connection, tables: TableSet, named: str | None) -> Placement:
    """Choose the schema of `tables`, and lock out other clients that may create them until the transaction ends."""
    lock_creation(connection)
    placement = find_placement(connection, tables, named, None)
    placement.log_warning()
    return placement


def lock_creation(connection: Connection) -> None:
    """Take the advisory lock for table creation."""
    connection.execute(sa.select(sa.func.pg_advisory_xact_lock(CREATION_LOCK)))


def lock_or_await_creator(connection: Connection) -> bool:
    """Take the advisory lock for table creation and return True, or wait until its current holder is done and return False.

    If the result is False, end the transaction before requesting the lock again. Otherwise two waiting clients would deadlock.
    """
    if connection.scalar(sa.select(sa.func.pg_try_advisory_xact_lock(CREATION_LOCK))):
        return True
    connection.execute(sa.select(sa.func.pg_advisory_xact_lock_shared(CREATION_LOCK)))
    return False


def find_placement(
    connection: Connection, tables: TableSet, named: str | None, earlier: Placement | None
) -> Placement:
    """Decide which PostgreSQL schema holds, or should hold, a set of tables. This takes no lock and logs nothing.

    `earlier` is this client's previous choice. It is kept unless the tables have since moved to a schema that did not have them.

    Raises:
        Unsuitable: The choice is ambiguous or may be a tenant's schema, or the role may not use the tables.
    """
    warning = None
    role = connection.execute(sa.select(sa.func.current_user())).scalar_one()
    found = find_schemas(connection, tables.markers)
    emptied: set[str] = set()
    if named is not None:
        schema = named
    elif earlier is None:
        emptied = _find_remains(connection, tables) - found.keys()
        path = read_search_path(connection)
        if found or emptied:
            schema = _choose_existing(tables, path, found.keys(), emptied)
            _refuse_tenants_schema(tables, path, schema, found.keys() or emptied)
        else:
            schema = _choose_new(connection, tables, path)
    elif earlier.schema in found or not (moved := found.keys() - earlier.others):
        schema = earlier.schema
    else:
        schema = _choose_existing(tables, read_search_path(connection), moved, set())
    placement = Placement(tables, schema, role, schema in found, frozenset(found) - {schema})
    if found.get(schema) is False:
        raise Unsuitable(placement.explain_denial("it has no access to them"))
    if placement.others and (not placement.exists or (named is None and earlier is None)):
        warning = (
            f"{'using' if placement.exists else 'creating'} the {tables.title} in the schema {quote(schema)}, although "
            f"there are others in {_list_names(placement.others)}. Clients of different sets do not see each "
            "other's work, so a payment can be made twice; name the right schema in every address with ?schema="
        )
    return replace(placement, warning=warning, is_displaced=bool(emptied - {schema}))


def enter_schema(connection: Connection, placement: Placement) -> None:
    """Qualify all further statements of a connection with the chosen schema, which is created if it is missing."""
    connection.execution_options(schema_translate_map={None: placement.schema})
    if placement.exists:
        return
    if connection.execute(_SCHEMA_EXISTS, {"name": placement.schema}).first() is None:
        connection.execute(CreateSchema(placement.schema))


def find_schemas(connection: Connection, markers: Mapping[str, Collection[str]]) -> dict[str, bool]:
    """Find the schemas that contain a table in `markers` (table name to required columns). Map each to whether it is accessible."""
    found: dict[str, bool] = {}
    for schema, table, columns, is_usable in connection.execute(_TABLES, {"names": list(markers)}):
        if set(markers[table]) <= set(columns):
            found[schema] = found.get(schema, False) or is_usable
    return found


def _find_remains(connection: Connection, tables: TableSet) -> set[str]:
    if not tables.remains:
        return set()
    return set(connection.scalars(_REMAINS, {"names": list(tables.remains)}))


def read_search_path(connection: Connection) -> list[str]:
    """Return the schemas on the search path. Behind a pooler, reset the path first, because another client may have changed it.

    That also undoes a path that PgBouncer's `connect_query` has set.
    """
    if poolers.is_pooled(connection):
        connection.exec_driver_sql("SET LOCAL search_path TO DEFAULT")
    return list(connection.execute(_SEARCH_PATH).scalars())


def _choose_existing(
    tables: TableSet, path: Sequence[str], found: Collection[str], emptied: Collection[str]
) -> str:
    """Choose among the schemas that contain the tables (`found`), or else among those from which they were dropped (`emptied`)."""
    for schema in path:
        if schema in (found or emptied):
            return schema
    if found and emptied:
        raise Unsuitable(
            f"the {tables.title} in {_list_names(emptied)} were dropped, and those in {_list_names(found)} are not on the "
            "search path of this role; name the right schema in the address with ?schema=, or drop what remains of the "
            f"former ({', '.join(tables.remains)})"
        )
    found = found or emptied
    if len(found) > 1:
        raise Unsuitable(
            f"there are {tables.title} in the schemas {_list_names(found)}, and none is on the search path of this role; "
            "name the right one in the address with ?schema="
        )
    (schema,) = found
    return schema


def _refuse_tenants_schema(
    tables: TableSet, path: Sequence[str], schema: str, candidates: Collection[str]
) -> None:
    """Raise `Unsuitable` if `schema` is outside `public`, and either off the search path or one of several `candidates`."""
    if schema == PUBLIC:
        return
    option = f"?schema={percent_encode(schema, safe='')}"
    if schema not in path:
        raise Unsuitable(
            f"the database's {tables.title} belong to the schema {quote(schema)}, which is not on the search path of this role. "
            f"If it is another tenant's, dropping that tenant would erase this client's records. Add {option} to the address "
            "to share them, or name another schema there for separate, empty ones"
        )
    if len(candidates) > 1:
        raise Unsuitable(
            f"the schemas {_list_names(candidates)} each have their own {tables.title}, so clients with different search paths "
            f"would not see each other's work. Name the schema in every address: {option} keeps the ones that this search "
            "path leads to, and clients that must exclude each other need the same one"
        )


def _choose_new(connection: Connection, tables: TableSet, path: Sequence[str]) -> str:
    """Choose the schema for the first tables of a database."""
    if not path:
        raise Unsuitable(
            f"the search path of this PostgreSQL role has no schema that it may use, so the {tables.title} cannot be "
            f"created; name one in the address with ?schema=, or have the owner run the SQL that `{tables.command}` prints"
        )
    if (
        tables.prefers_public
        and PUBLIC in path
        and connection.scalar(_MAY_CREATE, {"name": PUBLIC})
    ):
        return PUBLIC
    return path[0]


def _list_names(schemas: Collection[str]) -> str:
    return ", ".join(map(quote, sorted(schemas)))
