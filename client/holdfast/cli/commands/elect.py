"""The `holdfast elect` command, which runs a program as the leader of an election."""

from __future__ import annotations

import asyncio

import click

from holdfast.cli import exit_codes
from holdfast.cli.arguments import SecondsRange
from holdfast.cli.connection import endpoints_option
from holdfast.cli.options import owner_option
from holdfast.cli.run import lock_runner


@click.command(
    short_help="Run a command as the leader of an election.",
    context_settings={"allow_interspersed_args": False},
)
@click.option(
    "-w",
    "--wait",
    type=SecondsRange(min=0),
    metavar="SEC",
    help="Maximum time to wait for leadership.",
)
@lock_runner.ttl_option("Lease duration: how long other candidates wait if the leader is killed.")
@lock_runner.grace_option
@owner_option
@endpoints_option
@click.argument("name")
@click.argument("command", nargs=-1, type=click.UNPROCESSED, required=True)
def elect(
    wait: float | None,
    ttl: float,
    grace: float,
    owner: str | None,
    endpoints: str,
    name: str,
    command: tuple[str, ...],
) -> None:
    """Campaign in the election NAME, run COMMAND as the leader, and resign when it exits.

    \b
      holdfast elect scheduler -- python scheduler.py

    The leader holds the lock NAME. COMMAND receives the leadership epoch in HOLDFAST_TOKEN and HOLDFAST_FENCE. The
    epoch is greater than that of every earlier leader, and the systems that COMMAND writes to must reject lower ones.

    Signals and exit codes work as in `holdfast lock`: COMMAND's group is killed before its lease can end, and 75 means that
    leadership was lost. Put `sudo` or `su` before `holdfast`, not into COMMAND. Run this command in a loop to campaign again.
    """
    request = lock_runner.LockCommandArguments(
        endpoints=endpoints,
        key=name,
        command=lock_runner.parse_child_command(command),
        wait=wait,
        conflict_exit_code=exit_codes.CONFLICT,
        ttl=ttl,
        grace=grace,
        owner=owner,
    )
    raise click.exceptions.Exit(asyncio.run(lock_runner.run_under_lock(request)))
