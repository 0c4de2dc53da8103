"""The `holdfast sql-schema` command, which prints the DDL and GRANT statements for the SQL store or the ledger."""

from __future__ import annotations

import importlib

import click

from holdfast.cli.errors import explain_missing_extras
from holdfast.stores.address import check_schema_name


def _check_schema(
    _context: click.Context, _parameter: click.Parameter, name: str | None
) -> str | None:
    try:
        return None if name is None else check_schema_name(name)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


@click.command("sql-schema", short_help="Print the tables and grants for PostgreSQL or MySQL.")
@click.option(
    "--schema",
    metavar="NAME",
    callback=_check_schema,
    help="The PostgreSQL schema of the tables; it is created if it is missing.  [default: public]",
)
@click.option(
    "--role",
    "roles",
    metavar="NAME",
    multiple=True,
    help="Grant this role, or MySQL account (user@host), what a worker needs; may be repeated.",
)
@click.option("--ledger", is_flag=True, help="Print the ledger's tables instead of the locks'.")
@click.option(
    "--mysql", is_flag=True, help="Print the SQL for MySQL and MariaDB instead of PostgreSQL."
)
def sql_schema(schema: str | None, roles: tuple[str, ...], ledger: bool, mysql: bool) -> None:
    """Print the SQL that creates Holdfast's tables, for workers that may not create tables.

    Run it as the owner of the schema. It keeps existing tables and their rows, so it can be run again to add a role, or to
    migrate the lock tables of an earlier release.

    \b
      holdfast sql-schema --schema holdfast --role worker | psql -v ON_ERROR_STOP=1 shop
      holdfast sql-schema --mysql --role worker | mysql shop
    """
    if "" in roles:
        raise click.BadParameter("the name is empty; is the variable set?", param_hint="--role")
    if mysql and schema is not None:
        raise click.BadParameter(
            "MySQL has no schemas; name the database where you run the SQL", param_hint="--schema"
        )
    with explain_missing_extras("sql"):
        importlib.import_module("sqlalchemy")
    # The client does not import the ledger.
    tables = (
        "holdfast.stores.sql.mysql.tables" if mysql else "holdfast.stores.sql.postgresql.tables"
    )
    module = importlib.import_module("holdfast_ledger.migration" if ledger else tables)
    script = (
        module.build_mysql_script(roles)
        if mysql
        else module.build_creation_script(schema or "public", roles)
    )
    click.echo(script, nl=False)
