"""The `holdfast force` command, which releases a lock held by another owner."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Final

import click

from holdfast.cli import exit_codes
from holdfast.cli.connection import call_client_or_exit, endpoints_option
from holdfast.cli.errors import explain_missing_extras
from holdfast.cli.layout import find_terminal_width
from holdfast.cli.options import json_option, operator_option, reason_option
from holdfast.cli.output import fail, print_json, print_line, print_notice
from holdfast.errors import HoldfastError, Unsuitable
from holdfast.fencing import Stale

if TYPE_CHECKING:
    from holdfast.api.asynchronous import AsyncClient
    from holdfast.results.closed import Forced

TOKENS_SHOWN_MAX: Final = 5
"""The most tokens of ended holds that are named in a terminal. More are only counted."""


@click.command(short_help="Forcibly release another owner's lock.")
@click.argument("key")
@reason_option
@operator_option
@click.option(
    "--token",
    type=click.IntRange(1),
    help="Release KEY only if this token holds it. All readers of a shared lock end together.",
)
@click.option(
    "--ledger",
    metavar="URL",
    help="SQLAlchemy URL of a payment ledger that should reject the old holder's writes.",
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
    """Forcibly release KEY and grant it to the next waiter.

    A hold of several keys loses all of them, and the command names them.

    The old holder may keep working until its next lease renewal, and only the protected resource can reject its writes.
    This command therefore prints a `floor`: a new fencing token, below which the resource must reject all writes.
    --ledger passes the floor to a payment ledger; pass it to other systems yourself. Repeating the command with the
    released hold's --token returns the same floor, also for another key of that hold.

    SQL and Redis stores have no history, so there the force is logged to standard error, with the operator and the reason.

    \b
    Exit codes:
      0   the lock was released (and the ledger updated)
      1   no such hold, or the ledger was not updated
      69  no node or store responded
    """
    if ledger is not None:
        with explain_missing_extras("ledger", "--ledger"):
            importlib.import_module("holdfast_ledger")

    async def end_hold(client: AsyncClient) -> tuple[Forced, bool]:
        ended = await client.force_release(key, reason=reason, operator=operator, token=token)
        return ended, ledger is not None and await _is_fence_still_shared(client, key, ended)

    ended, is_fence_shared = call_client_or_exit(endpoints, end_hold)
    done = "the hold had ended already" if ended.is_repeat else "lock released"
    print_notice(f"{done}; if a later step fails, retry with --token {ended.tokens[-1]}")
    if is_fence_shared:
        fail(
            f"the ledger was not updated: other readers of {key} have the fence of the ended hold, so no floor "
            "refuses that hold alone; to end and refuse them too, repeat the command without --token",
            exit_codes.FAILED,
        )
    floor_raised = None if ledger is None else raise_ledger_minimum_fence(ledger, key, ended.floor)
    if as_json:
        print_json(
            {
                "released": list(ended.tokens),
                "floor": ended.floor,
                "ledger_told": ledger is not None,
                **({"other_keys": list(ended.other_keys)} if ended.other_keys else {}),
                **({"is_repeat": True} if ended.is_repeat else {}),
            }
        )
        return
    if len(ended.tokens) > TOKENS_SHOWN_MAX and find_terminal_width() is not None:
        holds = f"{len(ended.tokens):,} holds"
    else:
        holds = f"the hold of token {', '.join(map(str, ended.tokens))}"
    ending = (
        f"an earlier request had already ended {holds}" if ended.is_repeat else f"ended {holds}"
    )
    print_line(f"{key}: {ending}; the floor is {ended.floor}")
    for other in ended.other_keys:
        print_line(f"{other}: taken away too, because it was acquired together with {key}")
    if floor_raised is not None:
        print_line(
            "the ledger now rejects fencing tokens below the floor"
            if floor_raised
            else "the ledger has seen a newer holder and already rejects older fencing tokens"
        )
        if ended.other_keys:
            print_line(
                f"that covers only {key}; repeat the command with --token for each other key"
            )


async def _is_fence_still_shared(client: AsyncClient, key: str, ended: Forced) -> bool:
    """Return whether readers that the force has spared hold `key` under the fence of an ended hold.

    A force spares them if it was for another key of that hold, or for one reader alone. The floor of the latter is their fence,
    and so is not above the token. A failed read is no evidence, because an operator may have the right `force` without `read`.
    """
    try:
        holders = (await client.read_lock(key)).holders
    except HoldfastError:
        return False
    readers = [each for each in holders if each.mode == "shared" and each.limit is None]
    is_floor_above_hold = ended.floor > max(ended.tokens)
    return any(each.token < ended.floor or not is_floor_above_hold for each in readers)


def raise_ledger_minimum_fence(url: str, key: str, floor: int) -> bool:
    """Make the ledger at `url` reject fencing tokens below `floor` for `key`.

    Returns False if the ledger has already seen a newer token, which has the same effect. Exits if the update fails.
    """
    from sqlalchemy.exc import SQLAlchemyError  # only --ledger needs the `ledger` extra

    from holdfast_ledger import Ledger, UnsafeFile

    try:
        with Ledger(url) as ledger:
            ledger.raise_floor(key, floor)
    except Stale:
        return False
    except (
        SQLAlchemyError,
        ImportError,
        NotImplementedError,
        ValueError,
        Unsuitable,
        UnsafeFile,
    ) as error:
        fail(f"the ledger was not updated: {error}", exit_codes.FAILED)
    return True
