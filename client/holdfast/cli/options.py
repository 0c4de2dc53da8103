"""Command-line options that several commands share."""

from __future__ import annotations

from collections.abc import Callable

import click

from holdfast.cli.arguments import SecondsRange

json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON instead of text.")
"""A decorator that adds the `--json` option."""


after_option = click.option(
    "--after", metavar="KEY", help="Start after this key, to get the next page."
)
"""A decorator that adds the `--after` option."""


operator_option = click.option(
    "--operator",
    required=True,
    envvar="HOLDFAST_OPERATOR",
    show_envvar=True,
    metavar="NAME",
    help="Your name, recorded in the lock's history.",
)
"""A decorator that adds the `--operator` option."""


owner_option = click.option(
    "--owner", metavar="TEXT", help="Owner name shown to other clients (default: hostname:pid)."
)
"""A decorator that adds the `--owner` option."""


def _check_prefix(context: click.Context, option: click.Parameter, prefix: str) -> str:
    from holdfast.table.rules.validation import (
        check_key,  # the lock table slows the start of a command
    )

    if prefix and (refusal := check_key(prefix)) is not None:
        raise click.BadParameter(refusal.detail, context, option)
    return prefix


prefix_option = click.option(
    "--prefix",
    default="",
    metavar="TEXT",
    callback=_check_prefix,
    help="Only the keys that start with this text (default: all keys).",
)
"""A decorator that adds the `--prefix` option."""


reason_option = click.option(
    "--reason",
    required=True,
    metavar="TEXT",
    help="The reason, recorded in the lock's history.",
)
"""A decorator that adds the `--reason` option."""


def wait_option[CommandFunction: Callable[..., object]](
    default: float, help_text: str
) -> Callable[[CommandFunction], CommandFunction]:
    """Return a decorator that adds `--wait`, a timeout in seconds, to an admin command."""
    return click.option(
        "--wait",
        "wait_seconds",
        type=SecondsRange(0),
        default=default,
        show_default=True,
        help=help_text,
    )
