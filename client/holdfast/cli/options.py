"""Command-line options that several commands share."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

import click

from holdfast import wire

if TYPE_CHECKING:
    from collections.abc import Callable


CommandFunction = TypeVar("CommandFunction", bound="Callable[..., object]")


def json_option(command: CommandFunction) -> CommandFunction:
    """Add the `--json` flag to a command."""
    return click.option("--json", "as_json", is_flag=True, help="Print JSON instead of text.")(
        command
    )


def pagination_options(command: CommandFunction) -> CommandFunction:
    """Add `--limit` and `--after` to a command that lists keys."""
    after = click.option(
        "--after", metavar="KEY", help="Start after this key, to get the next page."
    )
    limit = click.option(
        "--limit",
        type=click.IntRange(1, wire.LIST_LIMIT_MAX),
        default=100,
        show_default=True,
        help="Maximum number of keys to list.",
    )
    return limit(after(command))


def operator_option(command: CommandFunction) -> CommandFunction:
    """Add the required `--operator` option to a command."""
    return click.option(
        "--operator",
        required=True,
        envvar="HOLDFAST_OPERATOR",
        show_envvar=True,
        metavar="NAME",
        help="Your name, recorded in the lock's history.",
    )(command)


def reason_option(command: CommandFunction) -> CommandFunction:
    """Add the required `--reason` option to a command."""
    return click.option(
        "--reason",
        required=True,
        metavar="TEXT",
        help="The reason, recorded in the lock's history.",
    )(command)
