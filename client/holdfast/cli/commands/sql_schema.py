"""The `holdfast sql-schema` command, which prints the DDL and GRANT statements for the PostgreSQL store or the ledger."""

from __future__ import annotations

import importlib

import click

from holdfast.cli.errors import explain_missing_extras
from holdfast.stores.address import check_schema_name


def _check_schema(_context: click.Context, _parameter: click.Parameter, name: str) -> str:
    try:
        return check_schema_name(name)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


@click.command("sql-schema", short_help="Print the tables and grants for PostgreSQL.")
@click.option(
    "--schema",
    metavar="NAME",
    default="public",
    show_default=True,
    callback=_check_schema,
    help="The schema of the tables; it is created if it is missing.",
)
@click.option(
    "--role",
    "roles",
    metavar="NAME",
    multiple=True,
    help="Grant this role what a worker needs; may be repeated.",
)
@click.option("--ledger", is_flag=True, help="Print the ledger's tables instead of the locks'.")
def sql_schema(schema: str, roles: tuple[str, ...], ledger: bool) -> None:
    """Print the SQL that creates Holdfast's tables in PostgreSQL, for workers that may not create tables.

    Run it as the owner of the schema. It keeps existing tables and their rows, so it can be run again to add a role.

    \b
      holdfast sql-schema --schema holdfast --role worker | psql -v ON_ERROR_STOP=1 shop
    """
    if "" in roles:
        raise click.BadParameter("the name is empty; is the variable set?", param_hint="--role")
    with explain_missing_extras("postgres"):
        importlib.import_module("sqlalchemy")
    # The client does not import the ledger.
    package = "holdfast_ledger" if ledger else "holdfast.stores.sql.schema"
    migration = importlib.import_module(f"{package}.migration")
    click.echo(migration.build_creation_script(schema, roles), nl=False)
