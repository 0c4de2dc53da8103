"""Runs a child command as the body of a `once` handler, for `holdfast once`.

Invariant: the exit code is 0 only if the work is done, or if another process holds the key and `-E 0` was given. After the
command has succeeded, the exit code is always 0, even if the success could not be recorded.
"""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Final, Unpack

import holdfast
from holdfast import wire
from holdfast.cli import exit_codes
from holdfast.cli.connection import connect, find_store_kind
from holdfast.cli.endings import format_resolve_command
from holdfast.cli.output import print_notice, print_warning
from holdfast.cli.run import lock_runner
from holdfast.cli.run.child import SignalRelay
from holdfast.cli.run.scripts import SHELL
from holdfast.locks.acquiring.flows import run_flow
from holdfast.locks.grant import hold_of
from holdfast.once import OnceFunction, OnceKeywords
from holdfast.once.serialization.results import ResultCodec
from holdfast.results.refusals import describe_doubt

NOT_DONE_EXIT_CODE: Final = 199
"""The exit code by which `--recover` allows another run. Shells, signals, interpreters and common tools do not fail with it."""

RECORDING_RETRIES: Final = 3
"""Further tries to record a success. Each may take the request timeout, so together they outlast a failover."""


@dataclass(frozen=True, slots=True)
class OnceCommandArguments:
    """The parsed arguments of `holdfast once`. `retain` is in seconds, and `recover` is a shell command line."""

    lock: lock_runner.LockCommandArguments
    retain: float
    result: str
    no_effect: frozenset[int]
    recover: str | None
    verify: bool


class CommandFailed(Exception):
    """The child command or the `--recover` command has failed, and the failure has already been printed."""


class NoEffect(CommandFailed):
    """The command could not be started, or its exit code says that it has changed nothing."""


class _TextCodec(ResultCodec):
    """A codec that leaves results as plain text, so that `holdfast once` accepts a result stored by any function or client."""

    def encode(self, value: object) -> str:
        return str(value)

    def decode(self, text: str) -> str:
        return text


class _CommandFunction(OnceFunction):
    """The `once` handler that wraps a child command. The key is its only argument.

    Duplicate calls are not compared by arguments: command lines differ between machines, and a function may use the same key.
    """

    def __init__(
        self, body: Callable[[str], Awaitable[str]], **keywords: Unpack[OnceKeywords]
    ) -> None:
        keywords |= {"payload": (), "transaction": False}
        super().__init__(body, "{key}", **keywords)
        self.codec = _TextCodec(str, {})

    def warn_of_unverified_attempt(self, key: str, period: int) -> None:
        print_warning(
            "finished work may run again during a verification period; --recover looks first, unless --verify is never. "
            f"The store is a new cluster, or may have lost the record of {key!r}: {wire.NEW_CLUSTER_HINT}"
        )


async def run_once(request: OnceCommandArguments) -> int:
    """Run the requested command unless its key is done or in doubt, handling signals, and return the exit code."""
    lock_runner.warn_of_empty_key_part(request.lock.key)
    # One signal just after the command's exit must not turn a known outcome into a doubt.
    return await lock_runner.run_with_signals(
        lambda relay, ended: _OnceRun(request, relay, ended).run(), late_signals_ignored=1
    )


def _is_done_without_result(error: holdfast.HoldfastError) -> bool:
    """Return whether `error` says that the work is done, and only its result could not be stored. The command needs none."""
    if not isinstance(error, holdfast.ResultNotReadable):
        return False
    return error.closed is not None and error.closed.error is None


class _OnceRun:
    """One invocation of `holdfast once`. The exit code is appended to the list `ended` as soon as the code is known."""

    def __init__(self, request: OnceCommandArguments, relay: SignalRelay, ended: list[int]) -> None:
        self._request, self._lock = request, request.lock
        self._relay, self._ended = relay, ended
        self._notice_timer = lock_runner.schedule_wait_notice(request.lock)
        self._token: int | None = None  # of the attempt that has started the command
        self._has_succeeded = False
        self._is_recovered = False
        self._is_reported = False

    async def run(self) -> int:
        """Run the child command through `once`, print the outcome, and return the exit code."""
        lock = self._lock
        try:
            async with connect(lock.endpoints, ttl=lock.ttl, owner=lock.owner) as client:
                if find_store_kind(lock.endpoints) == "redis":
                    raise holdfast.Unsuitable(
                        "--endpoints: Redis cannot keep attempts and results; use a cluster's HTTP URLs, or a SQL database"
                    )
                await self._attempt(client)
        except asyncio.CancelledError:
            if self._has_succeeded and not self._is_reported:
                self._report_unrecorded_success("interrupted")
            raise
        except CommandFailed:
            return self._ended[-1]
        except holdfast.HoldfastError as error:
            code = self._report_error(error)
            return self._ended[-1] if self._ended else code
        finally:
            self._notice_timer.cancel()
        return exit_codes.OK

    async def _attempt(self, client: holdfast.AsyncClient) -> None:
        request, key = self._request, self._lock.key
        function = _CommandFunction(
            self._run_command,
            recover=None if request.recover is None else self._run_lookup,
            verify=request.verify,
            no_effect=NoEffect,
            retain=request.retain,
            wait=self._lock.wait,
        )
        try:
            with function.begin_call((key,), {}) as flow:
                await run_flow(flow, client)
        except holdfast.HoldfastError as error:
            if self._has_succeeded:
                await self._record_success_again(client, error)
            elif not _is_done_without_result(error):
                raise
        self._is_reported = True
        if not (self._has_succeeded or self._lock.quiet):
            state = "is done, as --recover found" if self._is_recovered else "is done already"
            print_notice(f"{key!r} {state}; the command was not run")

    # -- the handler and `recover`

    async def _run_command(self, key: str) -> str:
        grant = holdfast.current_grant()

        def started() -> None:
            self._token = grant.token

        try:
            status = await self._run_child(self._lock.command, started, inherits_input=True)
        except OSError as error:
            if self._token is not None:
                raise
            self._ended.append(lock_runner.report_start_failure(self._lock, error))
            raise NoEffect from error
        # A command that is asked to stop may clean up and exit with 0 without having finished its work.
        stop = self._relay.stopped_by
        self._ended.append(exit_codes.from_child_return_code(status or -(stop or 0)))
        if status == 0 and stop is None:
            self._has_succeeded = True
            return self._request.result
        ending = f"the command {self._describe_exit(status)}"
        if status not in self._request.no_effect:
            print_warning(f"{ending}, so {key!r} is in doubt. {self._format_remedy(grant.token)}")
            raise CommandFailed
        if hold_of(grant).response.attempt.recovering is not None:
            print_warning(f"{ending} and had no effect; {key!r} stays in doubt from an earlier run")
        elif not self._lock.quiet:
            print_notice(f"{ending} and had no effect; it may run again for {key!r}")
        raise NoEffect

    async def _run_lookup(self, key: str) -> str | holdfast.NotDone:
        self._notice_timer.cancel()
        await self._outwait_previous_command(holdfast.current_grant())
        lookup = (SHELL, "-c", str(self._request.recover))
        try:
            status = await self._run_child(lookup, inherits_input=False)
        except OSError as error:
            ending = f"failed ({error.strerror})"
        else:
            if self._relay.stopped_by is None and status == 0:
                self._is_recovered = True
                return self._request.result
            if self._relay.stopped_by is None and status == NOT_DONE_EXIT_CODE:
                return holdfast.NOT_DONE
            ending = self._describe_exit(status)
        stop = self._relay.stopped_by
        self._ended.append(exit_codes.FAILED if stop is None else 128 + stop)
        print_warning(
            f"--recover {ending}, so {key!r} is not settled and the command was not run; "
            f"it must exit with 0 if the work is done, or with {NOT_DONE_EXIT_CODE} if it is not"
        )
        raise CommandFailed

    async def _outwait_previous_command(self, grant: holdfast.Grant) -> None:
        """If the previous holder lost the lock, wait until its command must have stopped. Assume the same `--ttl` and `--grace`.

        time 0   a hold is forced, or expires while its machine is paused; its command gets SIGTERM, and keeps working
        time 1   without this wait, `--recover` finds no result, and the command starts again
        time 2   the first command finishes within its grace period
        """
        age_ms, previous = hold_of(grant).response.attempt.doubt_age_ms, grant.previous
        if age_ms is None or previous is None or previous.ended not in ("expired", "forced"):
            return
        # A holder may learn of a force only at the end of its lease.
        unnoticed = self._lock.ttl if previous.ended == "forced" else 0.0
        if (seconds := unnoticed + self._lock.grace - age_ms / wire.MS_PER_SECOND) > 0:
            if not self._lock.quiet:
                print_notice(f"waiting {seconds:.1f} s for the last run of {grant.key!r} to stop")
            await asyncio.sleep(seconds)

    async def _run_child(
        self,
        command: Sequence[str],
        started: Callable[[], None] = lambda: None,
        *,
        inherits_input: bool,
    ) -> int:
        self._notice_timer.cancel()
        grant = holdfast.current_grant()
        return await lock_runner.run_under_grant(
            command,
            self._lock,
            grant,
            self._relay,
            self._ended,
            variables={"HOLDFAST_IDEMPOTENCY_KEY": grant.idempotency_key},
            inherits_input=inherits_input,
            started=started,
        )

    # -- outcomes

    async def _record_success_again(self, client: holdfast.AsyncClient, cause: Exception) -> None:
        """Retry storing the child command's success after the error `cause`. Warn if the key may remain in doubt."""

        async def confirm(key: str) -> str | holdfast.NotDone:
            recovering = hold_of(holdfast.current_grant()).response.attempt.recovering
            is_own = recovering in (None, self._token)
            return self._request.result if is_own else holdfast.NOT_DONE

        lock = self._lock
        function = _CommandFunction(
            self._run_command,
            recover=confirm,
            verify=False,
            retain=self._request.retain,
            wait=lock.ttl,
        )
        print_warning(f"the command succeeded, but recording that is not confirmed yet: {cause}")
        for _ in range(RECORDING_RETRIES):
            try:
                with function.begin_call((lock.key,), {}, is_settling=True) as flow:
                    found = await run_flow(flow, client)
            except holdfast.HoldfastError as error:
                if not _is_done_without_result(error):
                    cause = error
                    continue
                found = None
            if found is holdfast.NOT_DONE:
                print_warning(f"a later run has left {lock.key!r} in doubt; it may have run twice")
            else:
                print_notice(f"{lock.key!r} is recorded as done")
            return
        self._report_unrecorded_success(str(cause))

    def _report_unrecorded_success(self, cause: str) -> None:
        key = self._lock.key
        print_warning(
            f"the work is done, but {key!r} may be in doubt ({cause}). If `holdfast show` says so: "
            f"{format_resolve_command(key, self._token)} --result {shlex.quote(self._request.result)}"
        )

    def _report_error(self, error: holdfast.HoldfastError) -> int:
        """Print why the command was not run or was stopped, and return the exit code."""
        key = self._lock.key
        closed = getattr(error, "closed", None)
        if isinstance(error, holdfast.InDoubt) and not (closed and closed.by == "pending"):
            remedy = self._format_remedy(closed and closed.token)
            print_warning(
                f"{describe_doubt(error.keys, closed)}; the command was not run. {remedy}"
            )
        elif isinstance(error, holdfast.InDoubt | holdfast.Pending):
            print_notice(f"{key!r} is pending at the provider; the command was not run")
        elif isinstance(error, holdfast.ResultNotReadable) and closed:
            print_notice(f"{key!r} was declined with {closed.error}; the command was not run")
        elif isinstance(error, holdfast.RecordsLost):
            code = lock_runner.report_error(error)
            print_warning(
                f"the command was not run, because the work for {key!r} may be done already; "
                "call again after `holdfast verification end`, or with a --recover that looks the work up"
            )
            return code
        elif isinstance(error, holdfast.NotAcquired):
            if not self._lock.quiet:
                print_notice(lock_runner.describe_conflict(key, error))
            return self._lock.conflict_exit_code
        else:
            code = lock_runner.report_error(error)
            if self._token is not None and not self._has_succeeded:
                print_warning(f"{key!r} is in doubt. {self._format_remedy(self._token)}")
            return code
        return exit_codes.FAILED

    def _describe_exit(self, status: int) -> str:
        if status < 0:
            return f"was killed by signal {-status}"
        stop = self._relay.stopped_by
        return f"exited with {status}" + ("" if stop is None else f" after {stop.name}")

    def _format_remedy(self, token: int | None) -> str:
        advice = (
            "Check what it did, or let --recover check. To allow another run"
            if self._request.recover is None
            else "The next call with --recover checks it. To allow another run without that check"
        )
        resolve = format_resolve_command(self._lock.key, token)
        return f"{advice}: {resolve} (if the work is done, add --result null)"
