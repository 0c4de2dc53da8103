"""`force` and `resolve`: an operator ends a hold, or settles a key that is in doubt. The history records who did it, and why."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click
import msgspec

from holdfast import wire
from holdfast.cli import exit_codes, ledger_extra
from holdfast.cli.arguments import Seconds
from holdfast.cli.common import (
    connect,
    endpoints_option,
    fail,
    json_option,
    print_json,
    run,
    say,
    tell,
)
from holdfast.cli.server_extra import Refusal

if TYPE_CHECKING:
    import holdfast
    from holdfast.cli.common import Command


def _operator_option(command: Command) -> Command:
    return click.option(
        "--operator",
        required=True,
        envvar="HOLDFAST_OPERATOR",
        show_envvar=True,
        metavar="NAME",
        help="Who does it.",
    )(command)


def _reason_option(command: Command) -> Command:
    return click.option("--reason", required=True, metavar="TEXT", help="Why.")(command)


@click.command(short_help="End the hold of another owner.")
@click.argument("key")
@_reason_option
@_operator_option
@click.option(
    "--token",
    type=click.IntRange(1),
    help="End this hold only. Without it: the present hold of KEY.",
)
@click.option(
    "--ledger",
    metavar="URL",
    help="Tell the payment ledger at this SQLAlchemy URL, so that the old holder is refused there too.",
)
@endpoints_option
@json_option
def force(
    key: str,
    reason: str,
    operator: str,
    token: int | None,
    ledger: str | None,
    endpoints: str,
    as_json: bool,
) -> None:
    """End the hold of KEY, and grant KEY to the next waiter.

    The old holder may still be working: it learns of this with its next renewal, but only the resource can refuse its writes. So
    the response has a `floor`, a new token: the resource must refuse every lower one. --ledger reports it to a payment ledger; to
    other systems you report it yourself. The same call with the --token of the ended hold returns the same floor.

    \b
    Exit codes: 0 done (also in the ledger); 1 there is no such hold, or the ledger was not reached; 69 no node answered.
    """
    try:
        if ledger is not None:
            ledger_extra.check()
        ended = run(_force(endpoints, key, reason, operator, token))
        told = None if ledger is None else ledger_extra.raise_floor(ledger, key, ended.floor)
    except Refusal as refusal:
        fail(str(refusal), refusal.exit_code)
    if as_json:
        print_json(
            {
                "released": list(ended.tokens),
                "floor": ended.floor,
                "ledger_told": ledger is not None,
            }
        )
        return
    tokens = ", ".join(map(str, ended.tokens))
    tell(f"{key}: ended the hold of token {tokens}; the floor is {ended.floor}")
    if told is not None:
        tell(
            "the ledger refuses everything below it now"
            if told
            else "the ledger has seen a newer holder already: it refuses everything below that"
        )


async def _force(
    endpoints: str, key: str, reason: str, operator: str, token: int | None
) -> holdfast.Forced:
    async with connect(endpoints) as client:
        forced = await client.force_release(key, reason=reason, operator=operator, token=token)
        again = forced.tokens[-1]
        say(f"ended (should anything fail now, ask again with --token {again})")
        return forced


@click.command(short_help="Reopen a closed key, or mark its work as done.")
@click.argument("key")
@click.option(
    "--token",
    type=click.IntRange(1),
    required=True,
    help="The hold that closed it, as `holdfast show KEY` tells: so that nothing newer is changed.",
)
@click.option(
    "--result",
    metavar="TEXT",
    help="The work was done, with this result. For a key of `once`: the return value as JSON (null for None).",
)
@click.option(
    "--retain",
    type=Seconds(wire.RETAIN_MS_MIN / 1000, wire.RETAIN_MS_MAX / 1000),
    metavar="SEC",
    help="How long --result is kept (30 days by default). After that, the work can run again.",
)
@_reason_option
@_operator_option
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
    """Resolve KEY, which the hold of TOKEN left in doubt, delayed, or done. First check whether that holder did its work.

    If it did not, omit --result: KEY is reopened, and the next request RUNS THE WORK AGAIN. A `once` function does so without
    calling `recover`.

    If it did, give --result: KEY is marked done, and requests get that result instead of running the work. This also corrects the
    result of a done key, and closes a free key whose last hold failed, expired or was forced.

    \b
      holdfast resolve pay/1 --token 17 --reason "no charge" --operator ops
      holdfast resolve pay/1 --token 17 --reason charged --operator ops \\
        --result '{"charge": "ch_1"}'

    \b
    Exit codes: 0 resolved; 1 nothing to resolve under that token, or refused; 2 wrong arguments; 69 no node answered.
    """
    if retain is not None and result is None:
        raise click.UsageError("--retain needs --result; omit both to reopen the key")

    async def send() -> bool:
        async with connect(endpoints) as client:
            return await client.resolve(
                key, token=token, reason=reason, operator=operator, result=result, retain=retain
            )

    resolved = run(send())
    if as_json:
        print_json({"resolved": resolved})
    elif resolved and result is None:
        tell(f"{key} is open: the next request runs the work again")
    elif resolved:
        tell(f"{key} is done: requests get the result instead of running the work")
    if not resolved:
        fail(
            f"{key!r}: nothing is closed under token {token} (any more); `holdfast show` has its present state",
            exit_codes.FAILED,
        )
    if result is not None and not _is_json(result):
        say(
            "the result is not JSON: a `once` function can read it only if it returns str; "
            "to correct it, resolve the key again with its new token from `holdfast show`"
        )


def _is_json(text: str) -> bool:
    try:
        msgspec.json.decode(text)
    except (msgspec.DecodeError, RecursionError):
        return False
    return True
