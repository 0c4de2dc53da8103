"""`force` and `resolve`: an operator ends a hold, or settles a key that is in doubt. The history records who did it, and why."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from holdfast.cli.connection import connect, endpoints_option
from holdfast.cli.errors import run_async
from holdfast.cli.ledger_extra import raise_ledger_floor, require_ledger
from holdfast.cli.options import json_option, operator_option, reason_option
from holdfast.cli.output import print_json, print_line, print_notice

if TYPE_CHECKING:
    import holdfast


@click.command(short_help="End the hold of another owner.")
@click.argument("key")
@reason_option
@operator_option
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
    if ledger is not None:
        require_ledger()
    ended = run_async(_force_release(endpoints, key, reason, operator, token))
    floor_raised = None if ledger is None else raise_ledger_floor(ledger, key, ended.floor)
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
    print_line(f"{key}: ended the hold of token {tokens}; the floor is {ended.floor}")
    if floor_raised is not None:
        print_line(
            "the ledger refuses everything below it now"
            if floor_raised
            else "the ledger has seen a newer holder already: it refuses everything below that"
        )


async def _force_release(
    endpoints: str, key: str, reason: str, operator: str, token: int | None
) -> holdfast.Forced:
    async with connect(endpoints) as client:
        forced = await client.force_release(key, reason=reason, operator=operator, token=token)
        last_token = forced.tokens[-1]
        print_notice(f"ended (should anything fail now, ask again with --token {last_token})")
        return forced
