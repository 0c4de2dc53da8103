"""The SQL that creates tables and grants access to them on MySQL and MariaDB, for the lock store and the ledger."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from sqlalchemy.dialects import registry
from sqlalchemy.schema import CreateTable

if TYPE_CHECKING:
    from collections.abc import Mapping

    import sqlalchemy as sa


TABLE_OPTIONS: Final[dict[str, Any]] = {
    "mysql_engine": "InnoDB",
    "mysql_charset": "utf8mb4",
    "mysql_collate": "utf8mb4_bin",
    "mysql_row_format": "DYNAMIC",
}
"""The options of every table, so that none depends on the defaults of the server or the database."""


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
