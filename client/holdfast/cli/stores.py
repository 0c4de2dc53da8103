"""`capabilities`: what the store behind an address guarantees.

The guarantees are data of the library. Only with `redis://` the server is asked what it is: a Redis, or the port of a cluster for
clients of Redis. If it does not answer, it counts as a Redis, and a warning says so.
"""

from __future__ import annotations

import asyncio
import math
from typing import TYPE_CHECKING, Final

import click
from rich.table import Table

import holdfast
from holdfast.cli import exit_codes
from holdfast.cli.common import console, fail, json_option, print_json, say
from holdfast.stores import capabilities as data
from holdfast.stores.address import capabilities_of, parse_store

if TYPE_CHECKING:
    from collections.abc import Sequence

_WIDTH_UNBOUNDED: Final = 10_000
"""A table is measured as if the terminal had room for it; else it claims to fit."""


@click.command(short_help="What a store can and cannot promise.")
@click.argument("url", required=False)
@click.option(
    "--require",
    metavar="CAPABILITY=VALUE",
    multiple=True,
    help="Exit with 1 and a sentence if the store promises less; may be repeated.",
)
@json_option
def capabilities(url: str | None, require: tuple[str, ...], as_json: bool) -> None:
    """Show the promises of the store at URL (of all stores without it).

    \b
    Exit codes: 0 it promises what is required; 1 it promises less; 2 no such store, capability or value.
    """
    try:
        stores = data.ALL if url is None else (_behind(url),)
        for each in stores:
            data.check(each, require)
    except holdfast.Unsuitable as error:
        fail(str(error), exit_codes.FAILED)
    except (ValueError, ModuleNotFoundError) as error:
        fail(str(error), exit_codes.USAGE)
    if as_json:
        print_json({each.store: _json(each) for each in stores})
        return
    _print_tables(stores)
    if url is not None:
        for name, note in stores[0].notes.items():
            click.echo(f"{name}: {note}")


def _print_tables(stores: Sequence[data.Capabilities]) -> None:
    """One table, or as many as the width of the terminal takes without breaking a word."""
    output = console()
    unbounded = output.options.update(width=_WIDTH_UNBOUNDED)
    for count in range(1, len(stores) + 1):
        columns = math.ceil(len(stores) / count)
        tables = [
            _table(stores[start : start + columns]) for start in range(0, len(stores), columns)
        ]
        if all(output.measure(each, options=unbounded).minimum <= output.width for each in tables):
            break
    for number, each in enumerate(tables):
        if number > 0:
            output.print()
        output.print(each)


def _table(stores: Sequence[data.Capabilities]) -> Table:
    head, *rows = data.as_rows(stores)
    table = Table(box=None, pad_edge=False)
    for title in head:
        table.add_column(title.upper())
    for row in rows:
        table.add_row(*row)
    return table


def _behind(url: str) -> data.Capabilities:
    """Raises as `capabilities_of`."""
    address = parse_store(url)
    if address is None or address.capabilities is not data.REDIS:
        return capabilities_of(url)
    from holdfast.stores.redis.port_detection import version_behind

    try:
        version = asyncio.run(version_behind(address.url))
    except ConnectionError as error:
        say(f"{address.shown} did not say what it is ({error}): shown is what a Redis promises")
        return data.REDIS
    if version is None:
        return data.REDIS
    say(f"{address.shown} is the port for Redis clients of a cluster of Holdfast {version}")
    return data.REDIS_PORT


def _json(store: data.Capabilities) -> dict[str, str]:
    return {name: str(value.value) for name, value in store.values().items()}
