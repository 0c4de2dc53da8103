"""Linearizable execution of Redis commands against the replicated lock table.

    local view -> run the commands -> one operation, if they wrote -> Raft log -> local apply -> replies

The operation is applied only if everything that the commands read is unchanged; otherwise they run again. Commands that only
read run again after a barrier, unless this node has applied an operation for them since they arrived.

Pipelined commands of one connection run as a group on one view and share its commit. A command that is refused ends the group
before it, so that it fails alone. A group that the table refuses is halved.

Requests need no task or future: the node delivers outcomes by callback.
"""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import structlog

from holdfast.protocol.problems import Problem
from holdfast.table.operations import Barrier, Operation
from holdfast.table.outcomes import Overloaded, Refused
from holdfast.wire import Code
from holdfast_coordinator.node.types import Submission, Unknown
from holdfast_coordinator.redis.errors import CommandError, RequestRefused
from holdfast_coordinator.redis.protocol import ErrorReply, Reply
from holdfast_coordinator.redis.request_batcher import RequestBatcher
from holdfast_coordinator.redis.scripts import ScriptRunner
from holdfast_coordinator.redis.view import Caller, KeyspaceView

if TYPE_CHECKING:
    from holdfast.table.outcomes import TableOutcome
    from holdfast_coordinator.http.server.metrics import Metrics
    from holdfast_coordinator.http.server.rate_limits import RateLimiter
    from holdfast_coordinator.node.types import NodePort
    from holdfast_coordinator.redis.databases import DatabaseMode

_log = structlog.get_logger("holdfast.redis")

CONFLICTS_MAX: Final = 64
"""Maximum tries per command when other clients change the same keys. Each round of rivals has a winner."""

COUNTER_CONFLICTS_MAX: Final = 1_024
"""Maximum tries for a command that increments a counter: higher than for a lock, because every client that loses writes again."""

_BARRIER: Final = Barrier()

_FAILURE_TYPES: Final = (Refused, Unknown)

_GROWTH_REFUSAL_CODES: Final = (Code.LIMIT_REACHED, Code.CLUSTER_REPLACED)
"""The refusals at a limit and under a seal. They concern only the commands of a group that add keys, and not its releases."""

Command = Callable[[KeyspaceView], Reply]
"""A Redis command, script or transaction as a function of a keyspace view; it may run several times."""


@dataclass(eq=False, repr=False)
class SharedRequestServices:
    """The services shared by all Redis requests of a node.

    `unix_ms` reads the wall clock.
    """

    node: NodePort
    metrics: Metrics
    rates: RateLimiter
    databases: DatabaseMode
    unix_ms: Callable[[], int]

    def __post_init__(self) -> None:
        self.scripts = ScriptRunner()
        self.batcher = RequestBatcher(self.node)


def run_command(command: Command, view: KeyspaceView) -> Reply:
    """Run a command and return its reply, which is an `ErrorReply` for an error that Redis reports too."""
    try:
        return command(view)
    except CommandError as error:
        return ErrorReply(str(error))


def convert_to_error_reply(error: Exception) -> ErrorReply:
    """Return the reply for a failed command, and log the error if it is an internal one. Client data is never logged."""
    if isinstance(error, CommandError | RequestRefused):
        return ErrorReply(str(error))
    lines = traceback.format_tb(error.__traceback__)
    _log.error("request_failed", error=type(error).__name__, traceback="".join(lines))
    return ErrorReply(
        "UNKNOWN internal error (see the node's log); whether the request took effect is unknown"
    )


class PendingCommands(Submission):
    """A pipeline of Redis commands from one connection, which this object runs in groups and retries after conflicts.

    `commands` may also contain ready-made replies. After `begin`, `on_replies` receives all replies in order, in one or more calls
    and possibly synchronously. No group starts while the event `writable` is cleared. Each retry resubmits this object.
    """

    def __init__(
        self,
        services: SharedRequestServices,
        caller: Caller,
        commands: list[Command | Reply],
        on_replies: Callable[[list[Reply]], object],
        writable: asyncio.Event,
    ) -> None:
        super().__init__(_BARRIER)
        self.is_answered = True
        self._services = services
        self._caller = caller
        self._commands = commands
        self._on_replies = on_replies
        self._writable = writable
        self._unix_ms = services.unix_ms()
        self._group_size_max = self._group_end = len(commands)
        """`_group_end` is the position of a command that was refused, and so must begin the next group."""
        self._conflicts, self._conflicts_max = 0, CONFLICTS_MAX
        self._is_fresh = False
        """Whether the local table has caught up since the commands arrived, so that reads are linearizable."""
        self._replies: list[Reply] = []
        """The replies of the current group, which are sent if its operation succeeds."""
        self._log_lines: list[tuple[int, bytes]] = []
        self._acquires = 0
        self._rate_checked = 0
        """The number of leading commands that have passed the rate limits, which a retry must not charge again."""
        self._started_at = 0.0
        self._waiting: asyncio.Task[None] | None = None

    def begin(self) -> None:
        """Run the next group of pipelined commands, as soon as the lock table is readable and the connection is writable."""
        if self.abandoned:
            return
        if self._services.node.is_damaged:
            error = _describe_failure(self._services.node.store_refusal, has_written=False)
            self._replies = [error if callable(each) else each for each in self._commands]
            self._log_lines = []
            self._finish_group()
            return
        if not (self._writable.is_set() and self._services.node.is_table_readable):
            self._waiting = asyncio.create_task(self._begin_when_possible())
            return
        self._run_group()

    def abandon(self) -> None:
        """Stop running the commands. An operation that was already forwarded may still take effect."""
        self.abandoned = True
        if self._waiting is not None:
            self._waiting.cancel()
        if not self.is_answered:
            self.is_answered = True
            self._record_acquire_latency("cancelled")
            self._services.node.abandon(self)

    def respond(self, outcome: TableOutcome | Unknown) -> None:
        """Handle the outcome of a submitted operation by replying, failing or retrying."""
        self.is_answered = True
        self._services.batcher.returning.count += 1
        if isinstance(outcome, _FAILURE_TYPES):
            self._handle_failure(outcome)
            return
        self._is_fresh = True
        if self.operation is _BARRIER:
            asyncio.get_running_loop().call_soon(self.begin)
        else:
            if self._acquires:
                self._record_acquire_latency("granted")
            self._finish_group()

    def _handle_failure(self, failure: Refused | Unknown) -> None:
        code = Code.UNKNOWN_OUTCOME if isinstance(failure, Unknown) else failure.code
        is_conflict = isinstance(failure, Refused) and failure.field in ("reads", "deadline_ms")
        self._record_acquire_latency(Code.HELD if is_conflict else code)
        self._conflicts += is_conflict
        may_fit_in_parts = code in _GROWTH_REFUSAL_CODES and len(self._replies) > 1
        if may_fit_in_parts or (is_conflict and self._conflicts < self._conflicts_max):
            self._is_fresh = True
            self._group_size_max = max(1, len(self._replies) // 2)
            asyncio.get_running_loop().call_soon(self.begin)
            return
        if is_conflict:
            error = ErrorReply("TRYAGAIN the lock kept changing concurrently; nothing was done")
        else:
            error = _describe_failure(failure, has_written=self.operation is not _BARRIER)
        errors = [error] * len(self._replies)
        if isinstance(failure, Unknown):
            # The node may still deliver this operation's outcome, so there is no retry.
            not_run = _describe_failure(failure, has_written=False)
            errors += [not_run] * (len(self._commands) - len(errors))
        self._replies = [
            error if callable(each) else each
            for each, error in zip(self._commands, errors, strict=False)
        ]
        self._log_lines = []
        self._finish_group()

    def _finish_group(self) -> None:
        """Send the replies of the current group, and schedule the next one."""
        replies = self._replies
        for level, text in self._log_lines:
            write = (_log.debug, _log.debug, _log.info, _log.warning)[level]
            write("redis_script_log", text=text.decode(errors="replace"))
        if len(replies) < len(self._commands):
            del self._commands[: len(replies)]
            self._rate_checked = max(0, self._rate_checked - len(replies))
            self._conflicts, self._group_end = 0, len(self._commands)
            asyncio.get_running_loop().call_soon(self.begin)
        self._on_replies(replies)

    def _run_group(self) -> None:
        """Run as many commands as may share an operation, then submit that or a barrier, or reply."""
        state, count = self._services.node.machine.state, 1
        if len(self._commands) > 1:
            count = min(len(self._commands), self._group_size_max, self._group_end)
        view = KeyspaceView(state, self._caller, self._unix_ms)
        self._replies, self._log_lines, self._acquires = [], [], 0
        try:
            self._run_commands(view, count)
            operation = self._build_operation(view)
        except Exception as error:  # noqa: BLE001 - every error must reach the client
            if count > 1 and self._replies:
                # Run a shorter group in a later turn of the loop, since this one may have been long.
                self._group_end = len(self._replies) if len(self._replies) < count else count // 2
                asyncio.get_running_loop().call_soon(self.begin)
                return
            self._replies, operation = [convert_to_error_reply(error)], None
        else:
            if view.script_usage is not None:
                self._log_lines = view.script_usage.log_lines
        may_be_stale = view.has_read_lock_table if operation is None else view.needs_fresh_table
        if may_be_stale and not self._is_fresh:
            self._acquires, operation = 0, _BARRIER
        if operation is None:
            self._finish_group()
            return
        self.operation, self.is_answered = operation, False
        self._conflicts_max = COUNTER_CONFLICTS_MAX if view.has_incremented else CONFLICTS_MAX
        if self._acquires:
            self._started_at = self._services.metrics.now()
        self._services.batcher.submit(self, self._caller.identity.name or "")

    def _run_commands(self, view: KeyspaceView, count: int) -> None:
        for index, command in enumerate(self._commands[:count]):
            reply = run_command(command, view) if callable(command) else command
            if view.announced_releases:
                view.check_announced_releases()
            if view.acquired:
                self._acquires += 1
                if self._services.rates and index >= self._rate_checked:
                    self._check_rate_limits(tuple(view.acquired))
                    self._rate_checked = index + 1
                view.acquired.clear()
            self._replies.append(reply)

    def _build_operation(self, view: KeyspaceView) -> Operation | None:
        services = self._services
        if not services.node.is_at_served_level and (
            view.has_read_lock_table or view.script_operation is not None
        ):
            # At a lower level, the table may keep Redis locks in another form. A replaying node only has to catch up.
            view.needs_fresh_table = True
            raise RequestRefused(
                "LOADING the cluster is at too low a format level (see `holdfast doctor`); nothing was done"
            )
        if not view.state.redis.has_separate_databases and view.has_accessed_keys:
            services.databases.record_use(view.state, self._caller.database)
        transaction = view.build_transaction()
        return view.script_operation if transaction is None else transaction

    def _check_rate_limits(self, names: tuple[str, ...]) -> None:
        try:
            self._services.rates.consume_token(names, self._caller.owner)
        except Problem as problem:
            if not self._replies:  # otherwise the command begins the next group
                self._services.metrics.observe_acquire(str(problem.code), 0.0)
            raise RequestRefused(f"REFUSED {problem.detail}") from None

    def _record_acquire_latency(self, outcome: str) -> None:
        if self._acquires:
            metrics = self._services.metrics
            seconds = self._services.batcher.latency_seconds = metrics.now() - self._started_at
            for _ in range(self._acquires):
                metrics.observe_acquire(str(outcome), seconds)

    async def _begin_when_possible(self) -> None:
        await self._writable.wait()
        await self._services.node.table_for_diagnostics()
        self._waiting = None
        self.begin()


def _describe_failure(failure: Refused | Unknown, *, has_written: bool) -> ErrorReply:
    """Convert a failed outcome to a Redis error, using the code LOADING where clients may safely retry."""
    if isinstance(failure, Unknown) and has_written:
        return ErrorReply(
            f"UNKNOWN the outcome is unknown, it may have taken effect: {failure.detail}"
        )
    if isinstance(failure, Unknown | Overloaded) or failure.code == Code.NO_LEADER:
        return ErrorReply(f"LOADING {failure.detail}; nothing was done")
    return ErrorReply(f"REFUSED {failure.detail}")
