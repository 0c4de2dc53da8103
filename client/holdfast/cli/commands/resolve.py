"""The `holdfast resolve` command, which reopens a blocked key or marks its work as done."""

from __future__ import annotations

import click
import msgspec

from holdfast import wire
from holdfast.cli import exit_codes
from holdfast.cli.arguments import SecondsRange
from holdfast.cli.connection import call_client_or_exit, endpoints_option
from holdfast.cli.options import json_option, operator_option, reason_option
from holdfast.cli.output import fail, print_json, print_line, print_notice


@click.command(short_help="Reopen a closed key, or mark its work as done.")
@click.argument("key")
@click.option(
    "--token",
    type=click.IntRange(1),
    required=True,
    help="Token of the hold that closed KEY (see `holdfast show KEY`); protects newer holds from being changed.",
)
@click.option(
    "--result",
    metavar="TEXT",
    help="Mark the work as done with this result. For a `once` key, give the return value as JSON (null for None).",
)
@click.option(
    "--retain",
    type=SecondsRange(wire.RETAIN_MS_MIN / 1000, wire.RETAIN_MS_MAX / 1000),
    metavar="SEC",
    help="How long --result is kept (30 days by default). After that, the work can run again.",
)
@reason_option
@operator_option
@endpoints_option
@json_option
def resolve(
    key: str,
    token: int,
    result: str | None,
    retain: float | None,
    reason: str,
    operator: str,
    endpoints: str,
    as_json: bool,
) -> None:
    """Reopen KEY, or mark its work as done, after a holder left it in doubt, delayed or done.

    First check whether the holder with that --token did its work.

    If it did not, omit --result: KEY is reopened, and the next request RUNS THE WORK AGAIN. A `once` function does so without
    calling `recover`.

    If it did, give --result: KEY is marked done, and requests get that result instead of running the work. This also corrects the
    result of a done key, and closes a free key whose last hold failed, expired or was forced.

    \b
      holdfast resolve pay/1 --token 17 --reason "no charge" --operator ops
      holdfast resolve pay/1 --token 17 --reason charged --operator ops \\
        --result '{"charge": "ch_1"}'

    \b
    Exit codes:
      0   the key was resolved
      1   nothing to resolve under that token, or the request was rejected
      2   invalid arguments
      69  no node responded
    """
    if retain is not None and result is None:
        raise click.UsageError("--retain needs --result; omit both to reopen the key")

    resolved = call_client_or_exit(
        endpoints,
        lambda client: client.resolve(
            key, token=token, reason=reason, operator=operator, result=result, retain=retain
        ),
    )
    if as_json:
        print_json({"resolved": resolved})
    elif resolved and result is None:
        print_line(f"{key} is open: the next request runs the work again")
    elif resolved:
        print_line(f"{key} is done: requests get the result instead of running the work")
    if not resolved:
        fail(
            f"{key!r}: nothing to resolve under token {token}; check the key's current state with `holdfast show`",
            exit_codes.FAILED,
        )
    if result is not None and not _is_json(result):
        print_notice(
            "the result is not JSON: a `once` function can read it only if it returns str; "
            "to correct it, resolve the key again with its new token from `holdfast show`"
        )


def _is_json(text: str) -> bool:
    try:
        msgspec.json.decode(text)
    except (msgspec.DecodeError, RecursionError):
        return False
    return True
