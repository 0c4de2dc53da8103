"""A PostgreSQL trigger that refuses stale writes of code that does not use a guard.

A table with the trigger accepts no INSERT, UPDATE or DELETE from a transaction that has not set its fence, or whose
fence is lower than the floor of the row's key. The trigger raises the floor as `raise_floor` does, and locks it until the
transaction ends. The transaction sets its fence once, in a setting that ends with it:

    SET LOCAL holdfast.fence = '34'         -- or holdfast.fencing.postgres.present(connection, grant.fence)

Why a setting and not a column of the row: an UPDATE that does not mention the column would carry the fence of the previous
writer, and a DELETE has no new row. So the trigger would accept exactly the code that it is for. Why SET LOCAL: a pooler would
pass a setting of the session on to the next worker.

Why a guard as well: the trigger refuses late writers only from the first write on, `raise_floor` from before the first outside
call.

This module only generates SQL and decodes errors. It imports no driver, and the DDL is plain text for your migrations.
"""

from __future__ import annotations

import string
from contextlib import closing
from typing import TYPE_CHECKING, Final

from holdfast import wire
from holdfast.fencing import Stale, checked_fence
from holdfast.fencing.statements import COLUMNS
from holdfast.fencing.transactions import refuse_async

if TYPE_CHECKING:
    from holdfast.fencing.dbapi import Connection

__all__ = [
    "NO_FENCE",
    "SETTING",
    "STALE",
    "drop_trigger_ddl",
    "fences_ddl",
    "present",
    "stale_of",
    "trigger_ddl",
]

SETTING: Final = "holdfast.fence"
"""The PostgreSQL setting through which a transaction presents its fence."""

STALE: Final = "LF001"
"""The SQLSTATE of a refused fence. Classes that begin with I to Z are the implementation's (SQL standard, part 2)."""
NO_FENCE: Final = "LF002"
"""The SQLSTATE of a write with a missing or invalid fence."""

TRIGGER: Final = "zz_holdfast_fence"
"""The trigger's name; PostgreSQL fires triggers alphabetically, so the `zz_` prefix lets it see the final row."""

IDENTIFIER_BYTES_MAX: Final = 63
"""Maximum length of a PostgreSQL identifier; longer ones are silently truncated and may collide."""


def fences_ddl(*, schema: str = "public", fences: str = "fences") -> str:
    """Generate the SQL that creates the fence table, which the trigger shares with `SqlGuard` and `DbapiGuard`.

    Args:
        schema: The schema of the table.
        fences: The name of the table.

    Returns:
        A CREATE TABLE IF NOT EXISTS statement.
    """
    return f"CREATE TABLE IF NOT EXISTS {_qualify_name(schema, fences)} {COLUMNS};\n"


def trigger_ddl(table: str, *, key: str, schema: str = "public", fences: str = "fences") -> str:
    """Generate the SQL that installs or replaces the fencing trigger on a table.

    Args:
        table: The table to protect.
        key: The template of a row's lock key, with columns in braces: `"payments/{customer}/collect"` or `"{lock_key}"`. An
            UPDATE that changes the key is checked against both keys.
        schema: The schema of both tables.
        fences: The name of the fence table.

    Returns:
        SQL statements to execute without parameters.

    Raises:
        ValueError: The template has no column, or a name is too long for PostgreSQL.
    """
    target, floors = _qualify_name(schema, table), _qualify_name(schema, fences)
    check = _qualify_name(schema, f"holdfast_raise_{fences}")
    function = _qualify_name(schema, f"holdfast_fence_{table}")
    new, old = _key_expression(key, "NEW"), _key_expression(key, "OLD")
    return f"""{_build_fence_check_function_sql(check, floors)}
CREATE OR REPLACE FUNCTION {function}() RETURNS trigger LANGUAGE plpgsql AS $holdfast$
BEGIN
  IF TG_OP = 'TRUNCATE' THEN
    RAISE EXCEPTION USING ERRCODE = '{NO_FENCE}',
      MESSAGE = 'a fenced table cannot be truncated: no fence covers all of its keys',
      HINT = 'The owner of the table can disable the trigger {TRIGGER}.';
  END IF;
  IF TG_OP = 'DELETE' THEN
    PERFORM {check}({old});
    RETURN OLD;
  END IF;
  IF TG_OP = 'UPDATE' AND {old} IS DISTINCT FROM {new} THEN
    PERFORM {check}({old});
  END IF;
  PERFORM {check}({new});
  RETURN NEW;
END
$holdfast$;
{drop_trigger_ddl(table, schema=schema)}CREATE TRIGGER {TRIGGER} BEFORE INSERT OR UPDATE OR DELETE ON {target}
  FOR EACH ROW EXECUTE FUNCTION {function}();
CREATE TRIGGER {TRIGGER}_truncate BEFORE TRUNCATE ON {target}
  FOR EACH STATEMENT EXECUTE FUNCTION {function}();
"""


def drop_trigger_ddl(table: str, *, schema: str = "public") -> str:
    """Generate the SQL that removes the fencing trigger from a table.

    Args:
        table: The protected table.
        schema: The schema of the table.

    Returns:
        DROP TRIGGER statements. The functions stay, because other tables may use them.
    """
    target = _qualify_name(schema, table)
    return (
        f"DROP TRIGGER IF EXISTS {TRIGGER} ON {target};\n"
        f"DROP TRIGGER IF EXISTS {TRIGGER}_truncate ON {target};\n"
    )


def present(connection: Connection, fence: int) -> None:
    """Set the fence that the trigger checks for the rest of the current transaction.

    A transaction under two grants presents each fence before it writes that grant's rows.

    Args:
        connection: A psycopg connection, or SQLAlchemy's `connection.connection`.
        fence: The fence of the grant.

    Raises:
        TypeError: The fence is None, as after a lost lock; deliver the message again. A semaphore never has a fence, so its
            rows cannot use the trigger. Or the connection is asynchronous.
    """
    fence = checked_fence(fence)
    refuse_async(connection)
    with closing(connection.cursor()) as cursor:
        # set_config(..., true) is SET LOCAL, and takes a parameter.
        cursor.execute("SELECT set_config(%s, %s, true)", (SETTING, str(fence)))


def stale_of(error: BaseException) -> Stale | None:
    """Convert a database error from the fencing trigger into a `Stale`.

    PostgreSQL has aborted the transaction in either case. Pass a `Stale` to `report_late_write` to show it in the console.

    Args:
        error: An error from psycopg, or SQLAlchemy's wrapper around one.

    Returns:
        The `Stale`, or None if the error has another cause.
    """
    diagnosis = getattr(getattr(error, "orig", None) or error, "diag", None)
    if diagnosis is None or getattr(diagnosis, "sqlstate", None) != STALE:
        return None
    presented, highest = (int(part) for part in str(diagnosis.message_detail).split("<"))
    return Stale(str(diagnosis.column_name or ""), presented, highest)


def _build_fence_check_function_sql(check: str, floors: str) -> str:
    # The key travels in the field for a column's name: unlike message and detail that one is not written to the server's log, and
    # a key may be personal data.
    return f"""CREATE OR REPLACE FUNCTION {check}(wanted text) RETURNS void LANGUAGE plpgsql AS $holdfast$
DECLARE
  said text := nullif(current_setting('{SETTING}', true), '');
  presented bigint;
  highest bigint;
BEGIN
  IF said IS NULL THEN
    RAISE EXCEPTION USING ERRCODE = '{NO_FENCE}',
      MESSAGE = 'this table is fenced, and the transaction has not set its fence',
      HINT = 'SET LOCAL {SETTING} = ''...'' with the fence of the grant. A semaphore has no fence. '
        || 'If the lock was lost, deliver the message again.';
  END IF;
  IF said !~ '^[1-9][0-9]{{0,15}}$' OR said::bigint > {wire.INTEGER_MAX} THEN
    RAISE EXCEPTION USING ERRCODE = '{NO_FENCE}',
      MESSAGE = '{SETTING} is not a valid fence: an integer between 1 and {wire.INTEGER_MAX} is needed';
  END IF;
  IF wanted IS NULL OR wanted = '' THEN
    RAISE EXCEPTION USING ERRCODE = '{NO_FENCE}',
      MESSAGE = 'the row names no key: a column of its key is null, empty, or generated';
  END IF;
  presented := said::bigint;
  -- Many rows under one key: the floor is locked again, not written again.
  PERFORM 1 FROM {floors} AS floors WHERE floors.key = wanted AND floors.fence = presented FOR NO KEY UPDATE;
  IF FOUND THEN
    RETURN;
  END IF;
  INSERT INTO {floors} AS floors (key, fence) VALUES (wanted, presented)
    ON CONFLICT (key) DO UPDATE SET fence = excluded.fence WHERE floors.fence <= excluded.fence;
  IF NOT FOUND THEN
    SELECT floors.fence INTO highest FROM {floors} AS floors WHERE floors.key = wanted;
    RAISE EXCEPTION USING ERRCODE = '{STALE}', COLUMN = wanted, DETAIL = presented || '<' || highest,
      MESSAGE = 'stale: presented fence ' || presented || ', but fence ' || highest || ' has already been seen',
      HINT = 'Stop this attempt, and deliver the message again.';
  END IF;
END
$holdfast$;"""  # noqa: S608 - identifiers are quoted, and everything else is ours


def _key_expression(template: str, row: str) -> str:
    """Translate a key template into a SQL expression over `row`; a null column gives null, which the trigger refuses."""
    pieces = []
    columns = 0
    for literal, column, spec, conversion in string.Formatter().parse(template):
        if literal:
            pieces.append("'" + _require_safe_text(literal).replace("'", "''") + "'")
        if column is not None:
            if not column or spec or conversion:
                raise ValueError(
                    f"a key template allows only plain {{column}} placeholders: {template!r}"
                )
            pieces.append(f"nullif({row}.{_quote_identifier(column)}::text, '')")
            columns += 1
    if not columns:
        raise ValueError(f"a key template needs at least one column in braces: {template!r}")
    return "(" + " || ".join(pieces) + ")"


def _qualify_name(schema: str, name: str) -> str:
    """Quote a name with its schema, so that a temporary table of the same name cannot shadow it."""
    return f"{_quote_identifier(schema)}.{_quote_identifier(name)}"


def _quote_identifier(name: str) -> str:
    if not 1 <= len(name.encode()) <= IDENTIFIER_BYTES_MAX:
        raise ValueError(
            f"a PostgreSQL name must have 1 to {IDENTIFIER_BYTES_MAX} bytes: {name!r} does not fit"
        )
    return '"' + _require_safe_text(name).replace('"', '""') + '"'


def _require_safe_text(text: str) -> str:
    """Return `text` if it is safe to embed in the trigger's SQL, or raise `ValueError`.

    `$` would end the function body's quoting, a backslash starts an escape under old settings, and `%` is a driver
    placeholder.
    """
    if set(text) & set("$\\%\0"):
        raise ValueError(f"names and keys must not contain $, %, \\ or NUL: {text!r}")
    return text
