"""The triggers of a seal on PostgreSQL (`schema/seal_triggers.py`).

The transaction that seals first locks `holdfast_requests` against all but plain reads, so a dump does not hold it up. A grant that
has written to that table commits before it. Any other one runs the triggers after it, and their function takes a new snapshot.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError

from holdfast.errors import Unsuitable
from holdfast.stores.sql.connections.driver_errors import describe_driver_error, get_sqlstate
from holdfast.stores.sql.postgresql import tables
from holdfast.stores.sql.schema.namespaces import (
    DDL_DENIED,
    DENIED_STATE,
    get_schema,
    qualify_name,
    quote,
)
from holdfast.stores.sql.schema.seal_triggers import (
    MESSAGE_IF_SEALED,
    NAMES,
    TRIGGERS,
    WHERE_MOVE_ROW,
)
from holdfast.stores.sql.schema.tables import requests

if TYPE_CHECKING:
    from sqlalchemy import Connection, Row

FUNCTION: Final = "holdfast_seal"

# It names no schema, so it survives a renaming. For its SQLSTATE, 0.8.0 shows the message.
_BODY: Final = f"""
    DECLARE refusal text;
    BEGIN
        EXECUTE concat('SELECT {MESSAGE_IF_SEALED} FROM ', CAST(TG_RELID AS regclass), $where$ {WHERE_MOVE_ROW}$where$)
            INTO refusal;
        IF refusal IS NOT NULL THEN RAISE USING ERRCODE = '{DENIED_STATE}', MESSAGE = refusal; END IF;
        RETURN NEW;
    END"""  # noqa: S608 - constants
_ENABLED_TRIGGERS: Final = sa.text(
    "SELECT CAST(tgname AS text) FROM pg_catalog.pg_trigger WHERE tgrelid = to_regclass(:name) AND tgenabled IN ('O', 'A')"
)
_OWNER: Final = sa.text(
    "SELECT CAST(pg_get_userbyid(relowner) AS text) AS name, has_schema_privilege(relowner, relnamespace, 'CREATE') AS may_create,"
    " CAST(current_user AS text) AS caller FROM pg_catalog.pg_class WHERE oid = to_regclass(:name)"
)


def list_triggers(connection: Connection) -> frozenset[str]:
    """Return the names of the seal's triggers that exist and are enabled."""
    table = qualify_name(connection, requests.name)
    return NAMES.intersection(connection.scalars(_ENABLED_TRIGGERS, {"name": table}))


def create_triggers(connection: Connection) -> None:
    """Do what `Dialect.create_seal_triggers` describes. The function gets the table's owner, who can then restore or drop it."""
    table, function = qualify_name(connection, requests.name), qualify_name(connection, FUNCTION)
    owner = connection.execute(_OWNER, {"name": table}).one()
    if not tables.may_alter(connection, requests):
        reason = "it does not own that table, or may not create a function in its schema"
        raise _build_refusal(connection, owner, reason)
    steps = [f"LOCK TABLE {table} IN EXCLUSIVE MODE"]
    if missing := NAMES - list_triggers(connection):
        steps.append(
            f"CREATE OR REPLACE FUNCTION {function}() RETURNS trigger LANGUAGE plpgsql AS $holdfast${_BODY}$holdfast$"
        )
        if owner.may_create:
            steps.append(f"ALTER FUNCTION {function}() OWNER TO {quote(owner.name)}")
    for name, event, condition in (each for each in TRIGGERS if each.name in missing):
        steps.append(f"DROP TRIGGER IF EXISTS {name} ON {table}")  # it may be disabled
        steps.append(
            f"CREATE TRIGGER {name} BEFORE {event} ON {table} FOR EACH ROW WHEN ({condition}) EXECUTE FUNCTION {function}()"
        )
    try:
        _run_without_stalling(connection, steps)
    except DBAPIError as error:
        if get_sqlstate(error) in DDL_DENIED:
            raise _build_refusal(connection, owner, describe_driver_error(error)) from error
        raise


def _build_refusal(connection: Connection, owner: Row[Any], reason: str) -> Unsuitable:
    return Unsuitable(
        f"the store was not sealed, because the PostgreSQL role {quote(owner.caller)} cannot create triggers on {requests.name} "
        f"({reason}). Connect as that table's owner {quote(owner.name)}, who needs CREATE on the schema "
        f"{quote(str(get_schema(connection)))}"
    )


def drop_triggers(connection: Connection) -> None:
    """Drop the triggers and their function."""
    table, function = qualify_name(connection, requests.name), qualify_name(connection, FUNCTION)
    steps = [f"DROP TRIGGER IF EXISTS {each.name} ON {table}" for each in TRIGGERS]
    _run_without_stalling(connection, [*steps, f"DROP FUNCTION IF EXISTS {function}()"])


def _run_without_stalling(connection: Connection, steps: list[str]) -> None:
    for step in (f"SET LOCAL lock_timeout = {tables.MIGRATION_WAIT_MS}", *steps):
        connection.exec_driver_sql(step, execution_options={"no_parameters": True})
