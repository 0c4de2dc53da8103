"""The `holdfast capabilities` command, which shows the guarantees of each lock store.

The guarantees are static data. Only a `redis://` server is contacted, to distinguish Redis from a cluster's
Redis-compatible port. If it does not respond, Redis is assumed, with a warning.
"""

from __future__ import annotations

import asyncio
import math
from typing import TYPE_CHECKING

import click

import holdfast
from holdfast.cli import exit_codes
from holdfast.cli.options import json_option
from holdfast.cli.output import (
    UNLIMITED_WIDTH,
    create_console,
    create_table,
    fail,
    print_json,
    print_notice,
)
from holdfast.stores import capabilities as data
from holdfast.stores.address import capabilities_of, parse_store_address

if TYPE_CHECKING:
    from collections.abc import Sequence

    from rich.table import Table


@click.command(short_help="Show the guarantees of a lock store.")
@click.argument("url", required=False)
@click.option(
    "--require",
    metavar="CAPABILITY=VALUE",
    multiple=True,
    help="Exit with code 1 if the store lacks this guarantee; may be repeated.",
)
@json_option
def capabilities(url: str | None, require: tuple[str, ...], as_json: bool) -> None:
    """Show the guarantees of the lock store at URL (default: all stores).

    \b
    Exit codes:
      0  the store meets every --require
      1  the store does not meet a requirement
      2  unknown store, capability or value
    """
    try:
        stores = data.ALL if url is None else (_detect_capabilities(url),)
        for each in stores:
            data.check_requirements(each, require)
    except holdfast.Unsuitable as error:
        fail(str(error), exit_codes.FAILED)
    except (ValueError, ModuleNotFoundError) as error:
        fail(str(error), exit_codes.USAGE)
    if as_json:
        print_json({each.store: _capabilities_to_json(each) for each in stores})
        return
    _print_tables(stores)
    if url is not None:
        for name, note in stores[0].notes.items():
            click.echo(f"{name}: {note}")


def _print_tables(stores: Sequence[data.Capabilities]) -> None:
    """Print the stores' guarantees, split into as many tables as the terminal's width requires."""
    output = create_console()
    unbounded = output.options.update(width=UNLIMITED_WIDTH)
    for count in range(1, len(stores) + 1):
        columns = math.ceil(len(stores) / count)
        tables = [
            _build_table(stores[start : start + columns])
            for start in range(0, len(stores), columns)
        ]
        if all(output.measure(each, options=unbounded).minimum <= output.width for each in tables):
            break
    for number, each in enumerate(tables):
        if number > 0:
            output.print()
        output.print(each)


def _build_table(stores: Sequence[data.Capabilities]) -> Table:
    head, *rows = data.build_comparison_rows(stores)
    table = create_table(*map(str.upper, head))
    for row in rows:
        table.add_row(*row)
    return table


def _detect_capabilities(url: str) -> data.Capabilities:
    """Return the guarantees of the store at `url`, probing a Redis address for a Holdfast cluster."""
    address = parse_store_address(url)
    if address is None or address.capabilities is not data.REDIS:
        return capabilities_of(url)
    from holdfast.stores.redis.connections import detect_holdfast_version

    try:
        version = asyncio.run(detect_holdfast_version(address.url))
    except ConnectionError as error:
        print_notice(
            f"could not identify the server at {address.shown} ({error}); showing the guarantees of Redis"
        )
        return data.REDIS
    if version is None:
        return data.REDIS
    print_notice(f"{address.shown} is the Redis-compatible port of a Holdfast {version} cluster")
    return data.REDIS_PORT


def _capabilities_to_json(store: data.Capabilities) -> dict[str, str]:
    return {name: str(value.value) for name, value in store.values().items()}
