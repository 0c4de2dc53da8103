"""The `holdfast unseal` command, which calls off an unfinished move."""

from __future__ import annotations

import click

import holdfast
from holdfast.cli import connection, exit_codes
from holdfast.cli.errors import print_error_and_get_exit_code
from holdfast.cli.move import opening, procedure
from holdfast.cli.move.stages import MoveRefused
from holdfast.cli.options import json_option, operator_option
from holdfast.cli.output import fail, print_json, print_line


@click.command(short_help="Call off an unfinished move.")
@click.argument("store", envvar="HOLDFAST_MOVE_SOURCE")
@operator_option
@connection.credential_options
@json_option
def unseal(store: str, operator: str, as_json: bool) -> None:
    """Let STORE, the source of an unfinished `holdfast move`, grant locks again.

    The target stays sealed. If no record has been copied yet, it can serve the next move. Otherwise discard it. Unseal it too only
    when no worker has its address, because such a worker would repeat finished work.
    A finished move cannot be called off: the way back is a move into a new, empty store.

    \b
    Exit codes:
      0   STORE is not sealed
      1   refused: STORE has moved, or has an unverified copy
      2   invalid arguments, or there is no such store
      69  the store did not respond, or the outcome is unknown; repeat
    """
    with opening.open_store(store, "STORE") as opened:
        connection.require_existing_store(store, "STORE")
        try:
            seal = procedure.call_off(opened, operator)
        except MoveRefused as refusal:
            fail(str(refusal), exit_codes.FAILED)
        except holdfast.HoldfastError as error:
            raise click.exceptions.Exit(print_error_and_get_exit_code(error)) from error
    if as_json:
        print_json({"store": opened.name, "was_sealed": seal is not None})
    elif seal is None:
        print_line(f"{opened.name} is not sealed")
    elif seal.stage == "leaving":
        print_line(f"{opened.name} grants locks again; the move to {seal.other} is called off")
    else:
        print_line(f"{opened.name} grants locks again, but has no record of {seal.other}")
