"""Runs a child command while holding a lock, for `holdfast lock` and `holdfast elect`. `holdfast once` reuses the helpers.

The child starts after the grant, is killed before its lease can end, and is stopped if the lock is lost in another way
(`child.py` has the limits). Otherwise its own exit status is returned. Messages go to standard error, because standard output
belongs to the child.
"""

from __future__ import annotations

import asyncio
import errno
import math
import re
import shlex
import signal
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, cast

import click

import holdfast
from holdfast import wire
from holdfast.cli import exit_codes
from holdfast.cli.arguments import SecondsRange
from holdfast.cli.connection import connect
from holdfast.cli.endings import describe_ending, format_resolve_command
from holdfast.cli.errors import print_error_and_get_exit_code
from holdfast.cli.output import print_notice, print_warning
from holdfast.cli.run.child import SignalRelay, run_child
from holdfast.cli.run.environment import read_caller_environment
from holdfast.cli.run.group_stopper import RENEWAL_POLL_SECONDS
from holdfast.locks.grant import hold_of
from holdfast.locks.options import LockKeywords
from holdfast.results.refusals import describe_doubt
from holdfast.runtime.boot_clock import boot_seconds

if TYPE_CHECKING:
    from holdfast.locks.sessions.session import Session

TTL_SECONDS_DEFAULT: Final = 10.0
GRACE_SECONDS_DEFAULT: Final = 5.0
"""Default of the longest time between SIGTERM and SIGKILL for a child that is stopped, as in `consul lock`."""
GRACE_SECONDS_MAX: Final = 24 * 3600.0
EXTRA_RENEWAL_FRACTION: Final = 1 / 20
"""The time between renewals as a fraction of the TTL. By default, the child is stopped 6.6 s after the last one. That covers an
outage of 5 s, an interval before it and one after it, and half a second for a new connection."""
EXTRA_RENEWAL_SECONDS_MIN: Final = 0.5
"""The shortest time between those renewals, which limits the store's load under a short TTL."""
LONG_TTL_SECONDS: Final = 30.0
"""The TTL from which the regular renewals outlast such an outage by themselves."""
WAIT_NOTICE_SECONDS: Final = 2.0
"""Delay before a terminal user is notified that the command is waiting for the lock."""
_EMPTY_KEY_PART: Final = re.compile(r"(^|[-/:._=@|,#])([-/:._=@|,#]|$)")
"""A separator at an end of a key, or beside another one."""
_HARMLESS_SEPARATORS: Final = re.compile(
    r"(?<=\w)://(?=\w)|(?<=[A-Za-z0-9+/]{16})==?$|\[[0-9a-f:]+\]|(?<=[A-Za-z0-9])(-_|_-)(?=[A-Za-z0-9])"
)
"""The scheme separator of a URL, the padding of a Base64 digest, an IPv6 address, and a mixed pair inside a random id."""


@dataclass(frozen=True, slots=True)
class LockCommandArguments:
    """The parsed arguments of `holdfast lock`, `holdfast elect` or `holdfast once`.

    Durations are in seconds; a `wait` of None waits indefinitely.
    """

    endpoints: str
    key: str
    command: tuple[str, ...]
    wait: float | None
    conflict_exit_code: int
    ttl: float
    grace: float
    owner: str | None
    options: LockKeywords = field(default_factory=LockKeywords)
    """Additional keyword arguments for `client.lock`."""
    quiet: bool = False
    """Whether to suppress the message that the lock is held by another owner."""


def waiting_options[CommandFunction: Callable[..., object]](
    command: CommandFunction,
) -> CommandFunction:
    """Add `-n`, `-w` and `-E`, which work as in flock(1)."""
    nonblock = click.option(
        "-n", "--nonblock", is_flag=True, help="Fail immediately if the lock is held."
    )
    wait = click.option(
        "-w",
        "--wait",
        type=SecondsRange(min=0),
        metavar="SEC",
        help="Maximum time to wait for the lock (default: no limit).",
    )
    conflict_exit_code = click.option(
        "-E",
        "--conflict-exit-code",
        type=click.IntRange(0, exit_codes.MAX),
        default=exit_codes.CONFLICT,
        show_default=True,
        metavar="CODE",
        help="Exit code to use if the lock is held or -w times out.",
    )
    return nonblock(wait(conflict_exit_code(command)))


def parse_wait(nonblock: bool, wait: float | None) -> float | None:
    """Convert the `-n` and `-w` options to the seconds to wait for the lock. Raise a usage error if both are given."""
    if nonblock and wait is not None:
        raise click.UsageError("-n and -w cannot be combined: -n does not wait")
    return 0.0 if nonblock else wait


def ttl_option[CommandFunction: Callable[..., object]](
    help_text: str,
) -> Callable[[CommandFunction], CommandFunction]:
    """Return a decorator that adds `--ttl` with the given help text."""
    return click.option(
        "--ttl",
        type=SecondsRange(wire.TTL_MS_MIN / 1000, wire.TTL_MS_MAX / 1000),
        default=TTL_SECONDS_DEFAULT,
        show_default=True,
        metavar="SEC",
        help=help_text,
    )


def grace_option[CommandFunction: Callable[..., object]](
    command: CommandFunction,
) -> CommandFunction:
    """Add `--grace`."""
    return click.option(
        "--grace",
        type=SecondsRange(0, GRACE_SECONDS_MAX),
        default=GRACE_SECONDS_DEFAULT,
        show_default=True,
        metavar="SEC",
        help="Time between SIGTERM and SIGKILL when COMMAND is stopped. If renewals fail, it is at most a third of --ttl, "
        "and ends with the lease.",
    )(command)


def parse_child_command(command: tuple[str, ...]) -> tuple[str, ...]:
    """Return the child's command line without the leading `--`, or raise a usage error."""
    if command[0] != "--":
        if command[0].startswith("-"):
            raise click.UsageError(
                f"options must come before the key: {command[0]} would be run as the command"
            )
        return command
    if len(command) == 1:
        raise click.UsageError("there is no command to run after --")
    return command[1:]


def warn_of_empty_key_part(key: str) -> None:
    """Warn, even with `--quiet`, if `key` has an empty segment, which suggests an unset shell variable."""
    if key and _EMPTY_KEY_PART.search(_HARMLESS_SEPARATORS.sub("x", key)):
        print_warning(
            f"warning: the key {key!r} has an empty part, so unrelated runs may share it; "
            "if a variable is unset, write ${NAME:?} to stop the script"
        )


async def run_under_lock(request: LockCommandArguments) -> int:
    """Run the requested command under its lock, handling signals, and return the exit code."""
    warn_of_empty_key_part(request.key)
    return await run_with_signals(lambda relay, ended: _acquire_and_run(request, relay, ended))


async def run_with_signals(
    run: Callable[[SignalRelay, list[int]], Awaitable[int]], *, late_signals_ignored: int = 0
) -> int:
    """Await `run` and return its exit code. Cancel `run` if a signal arrives while no child process is running.

    `run` receives a list, and appends the exit code to it as early as possible. Later signals cannot change that code, and the
    first `late_signals_ignored` signals then do not cancel `run` either.
    """
    interrupted_by: list[signal.Signals] = []
    ended: list[int] = []

    def interrupted(number: signal.Signals) -> None:
        interrupted_by.append(number)
        if not ended or len(interrupted_by) > late_signals_ignored:
            work.cancel()

    with SignalRelay(interrupted) as relay:
        work = asyncio.ensure_future(run(relay, ended))
        try:
            exit_code = await work
        except asyncio.CancelledError:
            if not interrupted_by:
                raise
            exit_code = ended[-1] if ended else 128 + interrupted_by[0]
    context = click.get_current_context(silent=True)
    if context is not None:
        # This may end the process, so it waits until the event loop has closed.
        context.call_on_close(lambda: relay.terminal.interrupt_caller(exit_code))
    return exit_code


async def _acquire_and_run(
    request: LockCommandArguments, relay: SignalRelay, ended: list[int]
) -> int:
    """Acquire the lock, run the child command, release the lock, and return the exit code.

    Cancellation during the wait withdraws the request from the queue. The exit code is appended to `ended` as soon as
    it is known, so that a signal during the release cannot change it.
    """
    options: LockKeywords = {**request.options, "wait": request.wait}
    notice_timer = schedule_wait_notice(request)
    try:
        async with (
            connect(request.endpoints, ttl=request.ttl, owner=request.owner) as client,
            _untyped_lock_method(client)(request.key, **options) as grant,
        ):
            notice_timer.cancel()
            status = await run_under_grant(request.command, request, grant, relay, ended)
            # A command that is asked to stop may clean up and exit with 0 without having finished its work.
            if status != 0 or relay.stopped_by is not None:
                grant.mark_failed()
            ended.append(exit_codes.from_child_return_code(status))
            return ended[-1]
    except OSError as error:
        return report_start_failure(request, error)
    except holdfast.NotAcquired as error:
        is_declined = _is_declined(error)
        if not request.quiet or is_declined or isinstance(error, holdfast.InDoubt):
            print_notice(describe_conflict(request.key, error))
        # With -E 0, a script takes a conflict for work that another process does or has done.
        return exit_codes.FAILED if is_declined else request.conflict_exit_code
    except holdfast.HoldfastError as error:
        code = report_error(error)
        # Only a lost lock replaces the command's own exit code. A release without response does not undo its work.
        return ended[-1] if ended and not isinstance(error, holdfast.LockLost) else code
    finally:
        notice_timer.cancel()


async def run_under_grant(
    command: Sequence[str],
    request: LockCommandArguments,
    grant: holdfast.Grant,
    relay: SignalRelay,
    ended: list[int],
    *,
    variables: Mapping[str, str] | None = None,
    inherits_input: bool = True,
    started: Callable[[], None] = lambda: None,
) -> int:
    """Run `command` inside the block of `grant`, with the further environment `variables`, and return its exit status.

    If the command is stopped for the lock's sake, the exit code is appended to `ended`, and the block raises `LockLost`.
    """
    hold = hold_of(grant)

    def stopping() -> None:
        if not ended:
            print_warning(f"lost the lock {request.key!r}; stopping the command")
            ended.append(exit_codes.LOST)

    await keep_lease_fresh(grant)
    status = await run_child(
        command,
        {**_build_child_environment(request.key, grant), **(variables or {})},
        relay,
        lease=hold.lease,
        grace=request.grace,
        inherits_input=inherits_input,
        stopping=stopping,
        started=started,
    )
    if ended:
        # Even if renewals have resumed, the hold must expire. A release would bypass --on-unclean and --require-clean.
        cast("Session", hold.session).expire_locally()
        await asyncio.sleep(0)  # delivers the cancellation of the block
    return status


async def keep_lease_fresh(grant: holdfast.Grant) -> None:
    """Renew a short lease often from now on, and return when enough of it is left to start a command."""
    hold = hold_of(grant)
    lease = hold.lease
    session = cast("Session", hold.session)
    clock = session.requester.clock
    fresh_since = -math.inf
    if lease.ttl < LONG_TTL_SECONDS:
        interval = max(lease.ttl * EXTRA_RENEWAL_FRACTION, EXTRA_RENEWAL_SECONDS_MIN)
        session.start_extra_renewals(interval)
        fresh_since = clock.now() - interval
    # A wait or a slow acquire has used up part of the lease. The loss of the lock ends this loop.
    while lease.renewed_at < fresh_since or grant.remaining() < lease.ttl / 2:
        await clock.sleep_until(clock.now() + RENEWAL_POLL_SECONDS)


def report_start_failure(request: LockCommandArguments, error: OSError) -> int:
    """Print why the command could not be started, and return the shell's exit code for "not found" or "not executable"."""
    command = request.command
    print_warning(
        f"cannot run {command[0]!r} under {request.key!r}: {error.strerror}{_explain_start_failure(command, error)}"
    )
    is_missing = isinstance(error, FileNotFoundError)
    return exit_codes.NOT_FOUND if is_missing else exit_codes.NOT_EXECUTABLE


def schedule_wait_notice(request: LockCommandArguments) -> asyncio.TimerHandle:
    """Start a timer that tells the user that the command is still waiting for the lock. Cancel the timer once the lock is held."""
    return asyncio.get_running_loop().call_later(WAIT_NOTICE_SECONDS, _print_wait_notice, request)


def _print_wait_notice(request: LockCommandArguments) -> None:
    """Report that the command is waiting for the lock, if standard error is a terminal."""
    if sys.stderr.isatty() and not request.quiet:
        show_command = f"holdfast show {shlex.quote(request.key)}"
        print_notice(
            f"waiting for {request.key!r} (Ctrl-C cancels); to see who holds it: {show_command}"
        )


def report_error(error: holdfast.HoldfastError) -> int:
    """Print `error`, and return an exit code that scripts cannot mistake for "the lock is held".

    A script skips its work when another process holds the lock. If a bad credential looked the same, the work would
    never run.
    """
    code = print_error_and_get_exit_code(error)
    if code != exit_codes.CONFLICT:
        return code
    is_temporary = isinstance(error, holdfast.Refused) and isinstance(error, holdfast.TryAgain)
    return exit_codes.UNREACHABLE if is_temporary else exit_codes.USAGE


def _explain_start_failure(command: tuple[str, ...], error: OSError) -> str:
    """Return a hint for a file of an unknown format, or for a quoted shell line, which `consul lock` accepts."""
    if error.errno == errno.ENOEXEC:
        return "; the file, or the interpreter in its #! line, is empty or not a program for this kind of machine"
    is_line = len(command) == 1 and " " in command[0]
    return "; to run a shell command line, use: -- sh -c '...'" if is_line else ""


def _untyped_lock_method(client: holdfast.AsyncClient) -> Callable[..., holdfast.Lock[Any]]:
    """Return `client.lock` without its overloads, for keyword arguments chosen at run time."""
    return client.lock


def _build_child_environment(key: str, grant: holdfast.Grant) -> Mapping[str, str]:
    """Return the caller's environment plus the variables that describe the held lock, such as `HOLDFAST_TOKEN`."""
    deadline = boot_seconds() + grant.remaining()
    fence = {} if grant.fence is None else {"HOLDFAST_FENCE": str(grant.fence)}
    inherited = read_caller_environment()
    # The fence of an outer command belongs to another key. The idempotency key of an outer `once` still names the work.
    inherited.pop("HOLDFAST_FENCE", None)
    return {
        **inherited,
        **fence,
        "HOLDFAST_LOCK": key,
        "HOLDFAST_TOKEN": str(grant.token),
        "HOLDFAST_DEADLINE": f"{deadline:.3f}",
        "HOLDFAST_PREVIOUS": "" if grant.previous is None else describe_ending(grant.previous),
    }


def _is_declined(error: holdfast.NotAcquired) -> bool:
    return isinstance(error, holdfast.AlreadyDone) and error.closed.error is not None


def describe_conflict(key: str, error: holdfast.NotAcquired) -> str:
    """Return why `key` was not granted, and the remedy if there is one."""
    if isinstance(error, holdfast.AlreadyDone) and _is_declined(error):
        return f"{error.closed.key!r} was declined with {error.closed.error}; its work was not done"
    if isinstance(error, holdfast.AlreadyDone):
        return f"{error}: {error.result}"
    if isinstance(error, holdfast.InDoubt):
        doubt = describe_doubt(error.keys, error.closed)
        if error.closed is not None and error.closed.by == "pending":
            return f"{doubt}; a webhook or `holdfast reconcile` settles it"
        command_line = format_resolve_command(
            key, None if error.closed is None else error.closed.token
        )
        return (
            f"{doubt}. `holdfast explain` gives the cause, and `holdfast reconcile` settles the keys of `once`. "
            f"To run the work again: {command_line} (if it was done, add --result TEXT)"
        )
    if isinstance(error, holdfast.KeyClosed):
        return str(error)
    if not error.holders:
        return f"{key!r} was not acquired: {error.code}"
    holder = error.holders[0]
    owner = holder.owner or f"session {holder.session_ref or 'unknown'}"
    others = ", and by others that `holdfast ls` counts" if len(error.holders) > 1 else ""
    return f"{key!r} is held by {owner} (token {holder.token}), for another {holder.remaining:.1f} s unless renewed{others}"
