"""`lock` and `elect`: run a command while holding a lock. Options and exit codes follow flock(1).

Rule: the command never runs without the lock. It is started after the grant and stopped when the lock is lost; in all other cases
its own exit status is returned. Messages go to standard error, because standard output belongs to the command.
"""

from __future__ import annotations

import asyncio

import click

from holdfast.cli import exit_codes
from holdfast.cli.arguments import SecondsRange
from holdfast.cli.connection import default_owner, endpoints_option
from holdfast.cli.lock_runner import (
    LockRequest,
    grace_option,
    parse_child_command,
    run_under_lock,
    ttl_option,
)


@click.command(
    short_help="Run a command while being the leader.",
    context_settings={"allow_interspersed_args": False},
)
@click.option(
    "-w", "--wait", type=SecondsRange(min=0), metavar="SEC", help="Campaign at most this long."
)
@ttl_option("How long the others wait if the leader is killed.")
@grace_option("When the leadership is lost: how long between SIGTERM and SIGKILL for the command.")
@click.option("--owner", metavar="TEXT", help="How others see the leader (host:process id).")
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
    """Campaign in the election NAME, run COMMAND as the leader, resign when it ends.

    \b
      holdfast elect scheduler -- python scheduler.py

    The leader holds the key NAME. HOLDFAST_TOKEN and HOLDFAST_FENCE of COMMAND are the epoch, which is greater than that of every
    earlier leader; the systems that COMMAND writes to must refuse a lower one. Everything else, exit codes included, is as in
    `holdfast lock`: 75 if the leadership was lost and COMMAND was stopped. Run it in a loop to campaign again.
    """
    request = LockRequest(
        endpoints=endpoints,
        key=name,
        command=parse_child_command(command),
        wait=wait,
        conflict_exit_code=exit_codes.CONFLICT,
        ttl=ttl,
        grace=grace,
        owner=owner if owner is not None else default_owner(),
    )
    raise click.exceptions.Exit(asyncio.run(run_under_lock(request)))
