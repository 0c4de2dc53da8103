"""`lock` and `elect`: run a command while holding a lock. Options and exit codes follow flock(1).

Rule: the command never runs without the lock. It is started after the grant and stopped when the lock is lost; in all other cases
its own exit status is returned. Messages go to standard error, because standard output belongs to the command.
"""

from __future__ import annotations

import asyncio
import os
import shlex
import signal
import sys
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, Literal

import click

import holdfast
from holdfast import wire
from holdfast.cli import exit_codes
from holdfast.cli.arguments import Seconds
from holdfast.cli.child import SignalRelay, run_child
from holdfast.cli.common import Command, connect, default_owner, endpoints_option, report, say
from holdfast.cli.sentences import describe_end, resolve_command
from holdfast.options import LockKeywords
from holdfast.runtime.boot_clock import boot_seconds

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

TTL_SECONDS_DEFAULT: Final = 10.0
GRACE_SECONDS_DEFAULT: Final = 5.0
"""Between SIGTERM and SIGKILL when the lock is lost; what `consul lock` gives."""
GRACE_SECONDS_MAX: Final = 24 * 3600.0
EXIT_CODE_MAX: Final = 255
PATIENCE_SECONDS: Final = 2.0
"""After this time a person at a terminal is told that the command waits. Else it looks as if it hung."""


@dataclass(frozen=True, slots=True)
class _Request:
    """What the options of one `holdfast lock` ask for. `wait`: seconds, None: as long as it takes."""

    endpoints: str
    key: str
    command: tuple[str, ...]
    wait: float | None
    conflict_exit_code: int
    ttl: float
    grace: float
    owner: str
    options: LockKeywords = field(default_factory=LockKeywords)
    """The other arguments of `client.lock`."""
    quiet: bool = False
    """Print nothing if the key is held; the exit code is enough."""


def _ttl_option(meaning: str) -> Callable[[Command], Command]:
    """`meaning`: the help text."""
    return click.option(
        "--ttl",
        type=Seconds(wire.TTL_MS_MIN / 1000, wire.TTL_MS_MAX / 1000),
        default=TTL_SECONDS_DEFAULT,
        show_default=True,
        metavar="SEC",
        help=meaning,
    )


def _grace_option(meaning: str) -> Callable[[Command], Command]:
    """`meaning`: the help text."""
    return click.option(
        "--grace",
        type=Seconds(0, GRACE_SECONDS_MAX),
        default=GRACE_SECONDS_DEFAULT,
        show_default=True,
        metavar="SEC",
        help=meaning,
    )


@click.command(
    short_help="Run a command while holding a lock.",
    context_settings={"allow_interspersed_args": False},
)
@click.option("-n", "--nonblock", is_flag=True, help="Fail at once if the key is held.")
@click.option(
    "-w",
    "--wait",
    type=Seconds(min=0),
    metavar="SEC",
    help="Wait at most this long. Without -n and -w: as long as it takes.",
)
@click.option(
    "-E",
    "--conflict-exit-code",
    type=click.IntRange(0, EXIT_CODE_MAX),
    default=exit_codes.CONFLICT,
    show_default=True,
    metavar="CODE",
    help="The exit code when the key is held, or was for all of -w.",
)
@click.option(
    "-q", "--quiet", is_flag=True, help="Print nothing when the key is held; see the exit code."
)
@_ttl_option(
    "How long the lock is kept if this process is killed. It is renewed while the command runs."
)
@_grace_option("When the lock is lost: how long between SIGTERM and SIGKILL for the command.")
@click.option(
    "--owner", metavar="TEXT", help="How others see the holder (host:process id by default)."
)
@click.option(
    "--shared", is_flag=True, help="Share KEY with other --shared holders; exclusive ones wait."
)
@click.option(
    "--holders",
    type=click.IntRange(1, wire.LIMIT_MAX),
    metavar="N",
    help="At most N holders at once (a semaphore). All must give the same N; there is no fence.",
)
@click.option(
    "--on-unclean",
    type=click.Choice(["grant", "delay", "refuse"]),
    help="If this holder dies: grant KEY to the next one (default), do so after --delay, or refuse until `holdfast resolve`.",
)
@click.option(
    "--delay",
    type=Seconds(0.001, wire.DELAY_MS_MAX / 1000),
    metavar="SEC",
    help="How long KEY stays closed if this holder dies; implies --on-unclean=delay.",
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
    """Acquire KEY, run COMMAND, release KEY.

    \b
      holdfast lock -n nightly-report -- ./report.sh
      holdfast lock -w 30 -E 99 payments/1234/collect -- python collect.py 1234
      holdfast lock --holders 3 psp -- python reconcile.py

    COMMAND runs in a process group of its own, with HOLDFAST_LOCK (the key), HOLDFAST_TOKEN (the number of the grant),
    HOLDFAST_FENCE (give it to the system that the lock protects, which must refuse a lower one; not set with --holders) and
    HOLDFAST_DEADLINE (when the lock ends if renewals fail: seconds on CLOCK_BOOTTIME, the first number of
    /proc/uptime). Signals are passed on to it; a signal before the lock is acquired ends the waiting.

    The hold is recorded as failed unless COMMAND exits with 0 and was not asked to stop. HOLDFAST_PREVIOUS tells the next COMMAND
    how the last hold ended: released, completed, failed, expired or forced; empty if unknown.

    \b
    Exit codes: that of COMMAND, or 128+n if signal n killed it; and:
      1 (or -E)  the key is held (or was for all of -w), closed, in doubt, or done already; COMMAND was not run
      2          wrong arguments, or no right to KEY; COMMAND was not run
      69         no node answered, or none could, or a limit is reached; COMMAND was not run
      75         the lock was lost; COMMAND was stopped (SIGTERM, after --grace SIGKILL)
      126        COMMAND cannot be executed
      127        COMMAND does not exist
      128+n      signal n ended the waiting; COMMAND was not run
    """
    if nonblock and wait is not None:
        raise click.UsageError("-n and -w exclude each other: -n does not wait at all")
    if delay is not None and on_unclean not in (None, "delay"):
        raise click.UsageError("--delay belongs to --on-unclean=delay")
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
    arguments = command_after_dashes(command)
    request = _Request(
        endpoints=endpoints,
        key=key,
        command=arguments,
        wait=0.0 if nonblock else wait,
        conflict_exit_code=conflict_exit_code,
        ttl=ttl,
        grace=grace,
        owner=owner if owner is not None else default_owner(),
        options=options,
        quiet=quiet,
    )
    raise click.exceptions.Exit(asyncio.run(_lock(request)))


@click.command(
    short_help="Run a command while being the leader.",
    context_settings={"allow_interspersed_args": False},
)
@click.option(
    "-w", "--wait", type=Seconds(min=0), metavar="SEC", help="Campaign at most this long."
)
@_ttl_option("How long the others wait if the leader is killed.")
@_grace_option("When the leadership is lost: how long between SIGTERM and SIGKILL for the command.")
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
    request = _Request(
        endpoints=endpoints,
        key=name,
        command=command_after_dashes(command),
        wait=wait,
        conflict_exit_code=exit_codes.CONFLICT,
        ttl=ttl,
        grace=grace,
        owner=owner if owner is not None else default_owner(),
    )
    raise click.exceptions.Exit(asyncio.run(_lock(request)))


def command_after_dashes(command: tuple[str, ...]) -> tuple[str, ...]:
    if command[0] != "--":
        if command[0].startswith("-"):
            raise click.UsageError(
                f"options stand before the key: {command[0]} is read as the command"
            )
        return command
    if len(command) == 1:
        raise click.UsageError("there is no command to run after --")
    return command[1:]


async def _lock(request: _Request) -> int:
    interrupted_by: list[signal.Signals] = []
    ended: list[int] = []

    def interrupted(number: signal.Signals) -> None:
        interrupted_by.append(number)
        work.cancel()

    with SignalRelay(interrupted) as relay:
        work = asyncio.ensure_future(_run_with_lock(request, relay, ended))
        try:
            return await work
        except asyncio.CancelledError:
            if not interrupted_by:
                raise
            return ended[-1] if ended else 128 + interrupted_by[0]


async def _run_with_lock(request: _Request, relay: SignalRelay, ended: list[int]) -> int:
    """The exit code. Cancelled while it waits: the client withdraws the request, so that nothing is left in the queue. `ended` gets
    the exit code as soon as the command has decided it: a signal may cut the release short, and that changes nothing."""

    def stopping() -> None:
        say(f"lost the lock {request.key!r}; stopping the command")
        ended.append(exit_codes.LOST)

    options: LockKeywords = {**request.options, "wait": request.wait}
    telling = asyncio.get_running_loop().call_later(PATIENCE_SECONDS, _tell_of_waiting, request)
    try:
        async with (
            connect(request.endpoints, ttl=request.ttl, owner=request.owner) as client,
            lock_of(client)(request.key, **options) as grant,
        ):
            telling.cancel()
            environment = _environment(request.key, grant)
            status = await run_child(
                request.command, environment, relay, grace=request.grace, stopping=stopping
            )
            # A command that is asked to stop may clean up and exit with 0 without having finished its work.
            if status != 0 or relay.stop_forwarded:
                grant.mark_failed()
            ended.append(exit_codes.of_child(status))
            return ended[-1]
    except OSError as error:
        say(
            f"cannot run {request.command[0]!r} under {request.key!r}: {error.strerror}{_shell_hint(request.command)}"
        )
        return (
            exit_codes.NOT_FOUND
            if isinstance(error, FileNotFoundError)
            else exit_codes.NOT_EXECUTABLE
        )
    except holdfast.NotAcquired as error:
        if not request.quiet or isinstance(error, holdfast.InDoubt):
            say(_conflict(request.key, error))
        return request.conflict_exit_code
    except holdfast.HoldfastError as error:
        code = _code_of_refusal(error, report(error))
        # Only a lost lock replaces the command's own exit code. A release without response does not undo its work.
        return ended[-1] if ended and not isinstance(error, holdfast.LockLost) else code
    finally:
        telling.cancel()


def _tell_of_waiting(request: _Request) -> None:
    """Only a person can do something about it: not cron, and no log."""
    if sys.stderr.isatty() and not request.quiet:
        who = f"holdfast show {shlex.quote(request.key)}"
        say(f"waiting for {request.key!r} (Ctrl-C ends it); to see who holds it: {who}")


def _code_of_refusal(error: holdfast.HoldfastError, code: int) -> int:
    """A script that goes on because the key is held elsewhere must not do so for a wrong token: then nobody would do the work."""
    if code != exit_codes.CONFLICT:
        return code
    return exit_codes.UNREACHABLE if isinstance(error, holdfast.LimitReached) else exit_codes.USAGE


def _shell_hint(command: tuple[str, ...]) -> str:
    """`consul lock` gives its one argument to a shell."""
    is_line = len(command) == 1 and " " in command[0]
    return "; for a line of shell, write: -- sh -c '...'" if is_line else ""


def lock_of(client: holdfast.AsyncClient) -> Callable[..., holdfast.Lock[Any]]:
    """`client.lock`, for keywords that are not known in advance."""
    return client.lock


def _environment(key: str, grant: holdfast.Grant) -> Mapping[str, str]:
    deadline = boot_seconds() + grant.remaining()
    fence = {} if grant.fence is None else {"HOLDFAST_FENCE": str(grant.fence)}
    return {
        **os.environ,
        **fence,
        "HOLDFAST_LOCK": key,
        "HOLDFAST_TOKEN": str(grant.token),
        "HOLDFAST_DEADLINE": f"{deadline:.3f}",
        "HOLDFAST_PREVIOUS": "" if grant.previous is None else describe_end(grant.previous),
    }


def _conflict(key: str, error: holdfast.NotAcquired) -> str:
    if isinstance(error, holdfast.AlreadyDone):
        return f"{error}: {error.result}"
    if isinstance(error, holdfast.InDoubt):
        typed = resolve_command(key, None if error.closed is None else error.closed.token)
        return f"{error}. To run the work again: {typed} (if it was done, add --result TEXT)"
    if isinstance(error, holdfast.KeyClosed):
        return str(error)
    if not error.holders:
        return f"{key!r} was not acquired: {error.code}"
    holder = error.holders[0]
    owner = holder.owner or f"session {holder.session_ref or 'unknown'}"
    return f"{key!r} is held by {owner} (token {holder.token}), for another {holder.remaining:.1f} s unless renewed"
