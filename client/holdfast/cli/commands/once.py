"""The `holdfast once` command, which runs a program at most once for a key, on any number of machines."""

from __future__ import annotations

import asyncio
import re
from typing import Final

import click
import msgspec

from holdfast import wire
from holdfast.cli import exit_codes
from holdfast.cli.arguments import DurationType
from holdfast.cli.connection import endpoints_option
from holdfast.cli.options import owner_option
from holdfast.cli.run import lock_runner, once_runner
from holdfast.protocol.key_validation import invalid_key_reason, quote_key

_ALWAYS_SUCCEEDS: Final = re.compile(r"\s*((/usr)?(/bin/)?true|:|exit(\s+0)?)[\s;]*")
"""A shell line that exits with 0 without looking at anything."""


def _parse_exit_codes(
    context: click.Context, option: click.Parameter, lists: tuple[str, ...]
) -> frozenset[int]:
    code = click.IntRange(1, exit_codes.MAX)
    return frozenset(code(each, option, context) for text in lists for each in text.split(","))


def _check_result(context: click.Context, option: click.Parameter, text: str) -> str:
    if (size := len(text.encode())) > wire.RESULT_BYTES_MAX:
        raise click.BadParameter(f"it has {size} bytes, and the limit is {wire.RESULT_BYTES_MAX}")
    try:
        msgspec.json.decode(text)
    except msgspec.DecodeError, RecursionError:
        raise click.BadParameter(f"{text!r} is not JSON; put text in double quotes") from None
    if wire.read_error_name(text) is not None:
        raise click.BadParameter(f"{text!r} would mark the key as declined; give a plain value")
    return text


@click.command(
    short_help="Run a command once for a key.",
    context_settings={"allow_interspersed_args": False},
)
@click.option(
    "--no-effect",
    multiple=True,
    callback=_parse_exit_codes,
    metavar="CODES",
    help="Comma-separated exit codes by which COMMAND says that it changed nothing, so that it may run again.",
)
@click.option(
    "--recover",
    type=click.UNPROCESSED,
    metavar="LINE",
    help="A shell command line that looks the work up before COMMAND runs; see above.",
)
@click.option(
    "--verify",
    type=click.Choice(["always", "never", "period"]),  # installed crontabs may say `period`
    metavar="[always|never]",
    help="Whether --recover also looks before a first run (default: always). Use never if it cannot tell a new KEY from "
    "finished work; it then runs only if KEY is in doubt.",
)
@click.option(
    "--retain",
    type=DurationType(wire.RETAIN_MS_MIN // 1000, wire.RETAIN_MS_MAX // 1000),
    default=f"{wire.RETAIN_MS_MAX // 1000}",
    metavar="DURATION",
    help="How long a success is remembered, such as 12h (default and maximum: 30d). After that, COMMAND can run again.",
)
@click.option(
    "--result",
    default="null",
    show_default=True,
    callback=_check_result,
    metavar="JSON",
    help="The result to store, which a `once` handler with the same key returns.",
)
@lock_runner.waiting_options
@click.option(
    "-q",
    "--quiet",
    is_flag=True,
    help="Print no message if KEY is done or held, or COMMAND had no effect.",
)
@lock_runner.ttl_option(
    "Lease duration: how long the lock outlives this process if it is killed. Renewed while COMMAND runs."
)
@lock_runner.grace_option
@owner_option
@endpoints_option
@click.argument("key")
@click.argument("command", nargs=-1, type=click.UNPROCESSED, required=True)
def once(
    no_effect: frozenset[int],
    recover: str | None,
    verify: str | None,
    retain: float,
    result: str,
    nonblock: bool,
    wait: float | None,
    conflict_exit_code: int,
    quiet: bool,
    ttl: float,
    grace: float,
    owner: str | None,
    endpoints: str,
    key: str,
    command: tuple[str, ...],
) -> None:
    """Run COMMAND unless it has already run for KEY, on this machine or another, and record its success.

    \b
      holdfast once "reports/$(date +%F)" -- ./report.sh
      holdfast once --no-effect 75 --recover ./find-payout.sh payouts/1234 -- ./pay.sh

    KEY alone names the work; command lines are not compared. A duplicate waits for a running COMMAND, and then reports
    its outcome. If COMMAND fails, is interrupted (Ctrl-C, SIGQUIT, SIGHUP or SIGTERM) or is killed, or this process is,
    KEY is in doubt: nothing runs
    for it until `holdfast resolve` or --recover settles it. A COMMAND that cannot be started leaves no doubt.

    Without --recover, once means once within --retain. With it, the work is looked up before every run, so an expired
    or lost record repeats nothing.

    \b
    The exit code of --recover decides what follows:
      0      the work is done: that is recorded, and COMMAND does not run
      199    the work was not done: COMMAND runs
      other  unknown: KEY stays as it is, and COMMAND does not run

    Both get the signals and the environment variables of `holdfast lock`, such as HOLDFAST_FENCE, and
    HOLDFAST_IDEMPOTENCY_KEY: a UUID for the provider, the same in every run for KEY. Each ends with its last
    descendant. Only COMMAND gets standard input and inherited descriptors. Redis cannot be the store.

    After a restore of the store, a first run without a lookup is refused until `holdfast verification end`. In another
    verification period, such as a new cluster's first 30 days, it prints a warning, even with -q.

    \b
    Exit codes: that of COMMAND (128+n if signal n killed or stopped it), or:
      0          the work is done, by this run or an earlier one; also if this run's success could not be recorded
      1 (or -E)  KEY is held (-n, or -w timed out); COMMAND was not run
      1          KEY is in doubt, pending or declined, or --recover failed, whatever -E says; COMMAND was not run
      2          invalid arguments, an unsuitable store, or no permission for KEY; COMMAND was not run
      69         try again later: the store is unavailable or sealed, has lost records, or is at a limit; COMMAND was not run
      75         the lock was lost; a running COMMAND was signalled to stop, and KEY is then in doubt
      126        COMMAND cannot be executed
      127        COMMAND does not exist
      128+n      signal n cancelled the wait or --recover; COMMAND was not run
    """
    if not key:
        raise click.UsageError("the key is empty; give one that names the work")
    if (reason := invalid_key_reason(key)) is not None:
        raise click.UsageError(f"the key {quote_key(key)} {reason}")
    if recover is not None and not recover.strip():
        raise click.UsageError("--recover is empty, which would report all work as done")
    if recover is not None and verify != "never" and _ALWAYS_SUCCEEDS.fullmatch(recover):
        raise click.UsageError(
            f"--recover {recover!r} would mark every new key as done without running the command; "
            "add --verify never, so that it only settles a key in doubt, or give a command that looks the work up"
        )
    if recover is None and verify not in (None, "never"):
        raise click.UsageError("--verify needs a --recover that looks the work up")
    lock = lock_runner.LockCommandArguments(
        endpoints=endpoints,
        key=key,
        command=lock_runner.parse_child_command(command),
        wait=lock_runner.parse_wait(nonblock, wait),
        conflict_exit_code=conflict_exit_code,
        ttl=ttl,
        grace=grace,
        owner=owner,
        quiet=quiet,
    )
    request = once_runner.OnceCommandArguments(
        lock=lock,
        retain=retain,
        result=result,
        no_effect=no_effect,
        recover=recover,
        verify=recover is not None and verify != "never",
    )
    raise click.exceptions.Exit(asyncio.run(once_runner.run_once(request)))
