"""Command-line options that several commands share."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

import click

from holdfast import wire
from holdfast.cli.arguments import SecondsRange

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


def wait_option(default: float, help_text: str) -> Callable[[CommandFunction], CommandFunction]:
    """Return a decorator that adds `--wait`, a timeout in seconds, to an admin command."""
    return click.option(
        "--wait",
        "wait_seconds",
        type=SecondsRange(0),
        default=default,
        show_default=True,
        help=help_text,
    )
