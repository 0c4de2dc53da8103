"""Generation of a SQL script that creates Holdfast's tables. A database owner runs it if the workers lack DDL privileges."""

from __future__ import annotations

from textwrap import dedent
from typing import TYPE_CHECKING

from sqlalchemy.dialects import registry
from sqlalchemy.schema import CreateIndex, CreateSequence, CreateTable

from holdfast.stores.sql.schema.mysql_types import TABLE_OPTIONS
from holdfast.stores.sql.schema.namespaces import CREATION_LOCK, quote

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    import sqlalchemy as sa
    from sqlalchemy.schema import ExecutableDDLElement

    from holdfast.stores.sql.schema.namespaces import TableSet


def build_script(
    table_set: TableSet,
    schema: str,
    roles: Sequence[str],
    *,
    tables: Iterable[sa.Table],
    sequences: Iterable[sa.Sequence] = (),
    first: Iterable[str] = (),
    further: Iterable[str] = (),
) -> str:
    """Return a PostgreSQL script that creates missing `tables` and `sequences`, runs the SQL `further`, and grants `roles` access.

    The script is one transaction, which runs the SQL `first` before it touches any table. It inserts no rows, so the first client
    to connect still initializes the store as new.
    """
    dialect = registry.load("postgresql")()
    elements: list[ExecutableDDLElement] = [
        CreateSequence(each, if_not_exists=True) for each in sequences
    ]
    guarded = []
    for table in tables:
        elements.append(CreateTable(table, if_not_exists=True))
        for index in sorted(table.indexes, key=lambda index: str(index.name)):
            creation = CreateIndex(index, if_not_exists=True)
            if not index.info.get("is_optional"):
                elements.append(creation)
                continue
            # On a table that is in use, building the index in this transaction would block the workers. An old one lacks columns.
            guarded.append(
                f"DO $holdfast$ BEGIN IF NOT EXISTS (SELECT FROM {table.name}) THEN\n"
                f"    {creation.compile(dialect=dialect)};\nEND IF; EXCEPTION WHEN undefined_column THEN END $holdfast$"
            )
    name = "'" + quote(schema).replace("'", "''") + "'"
    statements = [
        "BEGIN",
        # CREATE SCHEMA IF NOT EXISTS needs a privilege on the database even if the schema exists.
        f"""\
        DO $holdfast$ BEGIN
            PERFORM pg_advisory_xact_lock({CREATION_LOCK});
            IF to_regnamespace({name}) IS NULL THEN CREATE SCHEMA {quote(schema)}; END IF;
        END $holdfast$""",
        f"SET LOCAL search_path = {quote(schema)}, pg_temp",
        *first,
        *(str(each.compile(dialect=dialect)) for each in elements),
        *guarded,
        *further,
        *(grant for role in roles for grant in table_set.build_grants(schema, role)),
        "COMMIT",
    ]
    return "".join(dedent(each).strip().replace(" \n\t", "\n\t") + ";\n" for each in statements)


def build_mysql_table(table: sa.Table, *additions: str) -> str:
    """Return the statement that creates a missing MySQL table with its indexes and `additions`, in a single commit."""
    dialect = registry.load("mysql")(paramstyle="qmark")
    table.dialect_kwargs.update(TABLE_OPTIONS)  # only now, because they import SQLAlchemy's dialect
    columns, _, options = str(
        CreateTable(table, if_not_exists=True).compile(dialect=dialect)
    ).rpartition("\n)")
    columns += "".join(f",\n\t{each}" for each in additions)
    for index in sorted(table.indexes, key=lambda index: str(index.name)):
        names = ", ".join(quote_mysql(each.name) for each in index.columns)
        columns += f",\n\t{'UNIQUE ' * index.unique}KEY {index.name} ({names})"
    return f"{columns}\n) {options}".strip().replace(" \n\t", "\n\t")


def quote_mysql(name: str) -> str:
    """Return a name as a quoted MySQL identifier."""
    return "`" + name.replace("`", "``") + "`"


def build_mysql_grants(privileges: Mapping[tuple[str, str], str], account: str) -> list[str]:
    """Return the statements that grant `account`, as `user` or `user@host`, the `privileges` on objects of the current database."""
    user, separator, host = account.rpartition("@")
    grantee = f"{quote_mysql(user)}@{quote_mysql(host)}" if separator else quote_mysql(account)
    return [
        f"GRANT {what} ON {kind} {name} TO {grantee}" for (kind, name), what in privileges.items()
    ]
