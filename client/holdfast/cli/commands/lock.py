"""The `holdfast lock` command, which runs a program under a lock, with the options and exit codes of flock(1)."""

from __future__ import annotations

import asyncio
from typing import Literal

import click

from holdfast import wire
from holdfast.cli.arguments import SecondsRange
from holdfast.cli.connection import endpoints_option
from holdfast.cli.options import owner_option
from holdfast.cli.run import lock_runner
from holdfast.locks.options import LockKeywords


@click.command(
    short_help="Run a command while holding a lock.",
    context_settings={"allow_interspersed_args": False},
)
@lock_runner.waiting_options
@click.option("-q", "--quiet", is_flag=True, help="Print no message if the lock is held.")
@lock_runner.ttl_option(
    "Lease duration: how long the lock outlives this process if it is killed. Renewed while COMMAND runs."
)
@lock_runner.grace_option
@owner_option
@click.option(
    "--shared", is_flag=True, help="Take a shared (read) lock instead of an exclusive one."
)
@click.option(
    "--holders",
    type=click.IntRange(1, wire.LIMIT_MAX),
    metavar="N",
    help="Allow up to N holders at once (a semaphore). All must pass the same N; no fencing token is issued.",
)
@click.option(
    "--on-unclean",
    type=click.Choice(["grant", "delay", "refuse"]),
    help="If this holder dies: grant KEY to the next one (default), do so after --delay, or refuse until `holdfast resolve`.",
)
@click.option(
    "--delay",
    type=SecondsRange(0.001, wire.DELAY_MS_MAX / 1000),
    metavar="SEC",
    help="How long KEY stays unavailable if this holder dies; implies --on-unclean=delay.",
)
@click.option(
    "--unclean-on-error",
    is_flag=True,
    help="Treat a failure of COMMAND like the holder's death: it triggers --on-unclean and the next holder's --require-clean.",
)
@click.option(
    "--require-clean",
    is_flag=True,
    help="Fail if the last hold expired, was forced, or failed with --unclean-on-error.",
)
@endpoints_option
@click.argument("key")
@click.argument("command", nargs=-1, type=click.UNPROCESSED, required=True)
def lock(
    nonblock: bool,
    wait: float | None,
    conflict_exit_code: int,
    quiet: bool,
    ttl: float,
    grace: float,
    owner: str | None,
    shared: bool,
    holders: int | None,
    on_unclean: Literal["grant", "delay", "refuse"] | None,
    delay: float | None,
    unclean_on_error: bool,
    require_clean: bool,
    endpoints: str,
    key: str,
    command: tuple[str, ...],
) -> None:
    """Acquire the lock KEY, run COMMAND, and release the lock.

    \b
      holdfast lock -n nightly-report -- ./report.sh
      holdfast lock -w 30 -E 99 payments/1234/collect -- python collect.py 1234
      holdfast lock --holders 3 psp -- python reconcile.py

    COMMAND runs in its own process group, and signals are forwarded to it. The lock is held until its last
    descendant has ended, other than a daemon (outside Linux: the last process of that group). A signal that arrives before
    the lock is acquired cancels the wait. The hold is recorded as failed unless COMMAND exits with 0 without having been
    interrupted (Ctrl-C, SIGQUIT, SIGHUP or SIGTERM). COMMAND gets the terminal when it needs it, and Ctrl-C also stops a
    calling script once COMMAND has ended. If a pipeline competes for the terminal, put all of it under the lock with `sh -c`.

    COMMAND is killed before its lease can end. If renewals fail, its processes get SIGTERM when the smaller of --grace and a third
    of --ttl is left, and SIGKILL at the lease's end. The lock then counts as lost, however COMMAND exits. If this process
    is killed, they get SIGTERM at once, and SIGKILL after --grace or at the lease's end, whichever comes first;
    under an outer `holdfast` command, they get SIGKILL at once.

    Put `sudo` or `su` before `holdfast`, not into COMMAND. Work that they start may leave the group, or belong to a user
    whom this process may not signal. Such work is not stopped, and can run beside the next holder.

    If a script must tell COMMAND's exit codes from those below, COMMAND should avoid them.

    COMMAND receives the caller's environment, without an outer command's HOLDFAST_FENCE, and these variables:

    \b
      HOLDFAST_LOCK      the key
      HOLDFAST_TOKEN     the number of this grant
      HOLDFAST_FENCE     the fencing token; the protected system must reject lower ones (not set with --holders)
      HOLDFAST_DEADLINE  when the lock expires unless renewed, in seconds on CLOCK_BOOTTIME (as in /proc/uptime)
      HOLDFAST_PREVIOUS  how the last hold ended: released, completed, failed, expired or forced (empty if unknown)

    \b
    Exit codes: that of COMMAND (128+n if signal n killed it, or stopped its leftover processes), or:
      1 (or -E)  KEY is held (or -w timed out), closed, in doubt or already done; COMMAND was not run
      1          KEY was declined, whatever -E says; COMMAND was not run
      2          invalid arguments, or no permission for KEY; COMMAND was not run
      69         the store is unavailable or sealed, or a limit is reached; COMMAND was not run
      75         the lock was lost, or not renewed in time; COMMAND's group was signalled to stop
      126        COMMAND cannot be executed
      127        COMMAND does not exist
      128+n      signal n cancelled the wait; COMMAND was not run
    """
    wait = lock_runner.parse_wait(nonblock, wait)
    if delay is not None and on_unclean not in (None, "delay"):
        raise click.UsageError("--delay can only be used with --on-unclean=delay")
    if on_unclean == "delay" and delay is None:
        raise click.UsageError("--on-unclean=delay needs --delay SEC")
    options = LockKeywords()
    if shared or holders is not None:
        options["mode"] = "shared"
    if holders is not None:
        options["limit"] = holders
    if delay is not None:
        options |= {"on_unclean": "delay", "delay": delay}
    elif on_unclean is not None:
        options["on_unclean"] = on_unclean
    if unclean_on_error:
        options["unclean_on_error"] = True
    if require_clean:
        options["require_clean"] = True
    arguments = lock_runner.parse_child_command(command)
    request = lock_runner.LockCommandArguments(
        endpoints=endpoints,
        key=key,
        command=arguments,
        wait=wait,
        conflict_exit_code=conflict_exit_code,
        ttl=ttl,
        grace=grace,
        owner=owner,
        options=options,
        quiet=quiet,
    )
    raise click.exceptions.Exit(asyncio.run(lock_runner.run_under_lock(request)))
