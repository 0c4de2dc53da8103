"""The PostgreSQL script that creates Holdfast's tables. A database owner runs it if the workers lack DDL privileges.

A worker needs all of its grants, even if it only takes plain locks. The script does not migrate a ledger. The commands `ls`,
`show`, `closed`, `status`, `doctor`, `verification` and `records export` need only SELECT on the tables, and an export also on the
sequences. They neither write nor migrate, so they are safe on a logical replica.
"""

from __future__ import annotations

from textwrap import dedent
from typing import TYPE_CHECKING

from sqlalchemy.dialects import registry
from sqlalchemy.schema import CreateIndex, CreateSequence, CreateTable

from holdfast.stores.sql.postgresql.schemas import CREATION_LOCK
from holdfast.stores.sql.schema.namespaces import quote

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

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
    conditional = []
    for table in tables:
        elements.append(CreateTable(table, if_not_exists=True))
        for index in sorted(table.indexes, key=lambda index: str(index.name)):
            creation = CreateIndex(index, if_not_exists=True)
            if not index.info.get("is_optional"):
                elements.append(creation)
                continue
            # On a table that is in use, building the index in this transaction would block the workers. An old one lacks columns.
            conditional.append(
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
        *conditional,
        *further,
        *(grant for role in roles for grant in table_set.build_grants(schema, role)),
        "COMMIT",
    ]
    return "".join(dedent(each).strip().replace(" \n\t", "\n\t") + ";\n" for each in statements)
