"""Runs one generated program, with or without Holdfast, and records what the properties need.

The lock store has a virtual clock, and leases are so long that no renewal tidies up after a missed event.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import logging
import types
from typing import NamedTuple

import holdfast
from holdfast.testing import Cluster
from kit.waiting import until

from .databases import resolve, run_without_loop
from .programs import CALLS, LOCKS, ON_OUTER_CONNECTION, WRITES, list_steps

TTL_SECONDS = 600
SOON_SECONDS = 1.0

QUERY = -1
"""The `count` of a cancellation that strikes a query of its own, before the step."""
CONNECTION_QUERY = -2
"""The same, or a lost connection, for a query that bypasses the session, as those of Holdfast do.

It neither flushes nor shows the session its error.
"""

_HARMLESS = ("read", "attribute", "flush", "commit", "close", "repeat")
"""The actions after which a session that had nothing to commit certainly still has nothing."""

_numbers = itertools.count()


class Interrupt(BaseException):
    """An exception like gevent's `Timeout`, which an application catches."""


class Outcome(NamedTuple):
    """What the application can see of a run."""

    rows: frozenset[str]
    errors: tuple[str, ...]
    pool_fault: str | None


class _Warnings(logging.Handler):
    def __init__(self):
        super().__init__(logging.WARNING)
        self.messages = []

    def emit(self, record):
        self.messages.append(record.getMessage())


class Run:
    """One run of `program`. Without `is_guarded`, a guarded part is plain code."""

    def __init__(self, application, program, disturbance, *, is_guarded):
        self._application, self._program, self._disturbance = application, program, disturbance
        self._is_guarded = is_guarded
        self._number = next(_numbers)
        self._names = list_steps(program.root)
        self._cluster = self._client = None
        self._position = 0
        self._errors = []
        self._running_keys = []
        self._written = {}  # for each key, the rows that were written under it
        self._claimed = {}  # for each key of a call, the last row that its own steps write
        self._exposed = {}  # for each row, the step at which its key was free before it was committed
        self._repeats = {}  # for each key, a function that asks for it again
        self._has_session_written = False
        self._uncommitted = set()  # the keys of results whose rows the session has yet to commit
        self._committed = set()
        self._doomed = (
            set()
        )  # the keys of results that were returned when the session awaited its rollback
        self._warnings = _Warnings()
        self._awaits_left = None
        self._is_observing = False
        self.cancelled_at = None
        """The position of the step in which the task was first cancelled."""
        self.error_indexes = {}
        """For the position of each step that has raised, the index of its error in the outcome."""
        self.outcome = None
        self.violations = []
        """The violations of the properties other than interference."""

    async def execute(self):
        """Run the request and then a stranger's, and return this object."""
        async with contextlib.AsyncExitStack() as stack:
            if self._is_guarded:
                await self._connect(stack)
            await self._application.serve_stranger()  # connects, so that requests can be counted
            await self._application.start_request(self._program.owner)
            await self._run_request()
            await self._observe(self._names[-1], is_over=True, lets_time_pass=True)
            pool_fault = await self._application.serve_stranger()
            if self.cancelled_at is not None and pool_fault is None:
                self._application.server.wait_for_abandoned_requests()
            rows = self._application.server.read_committed(self._number)
            self.outcome = Outcome(rows, tuple(self._errors), pool_fault)
            if self._is_guarded:
                await self._judge_rows(rows)
        return self

    async def _connect(self, stack):
        logging.getLogger("holdfast").addHandler(self._warnings)
        stack.callback(logging.getLogger("holdfast").removeHandler, self._warnings)
        if self._application.is_async:
            self._cluster = await stack.enter_async_context(Cluster())
            self._client = self._cluster.connect(ttl=TTL_SECONDS)
        else:
            self._cluster = stack.enter_context(Cluster())
            self._client = self._cluster.connect_sync(ttl=TTL_SECONDS)

    # -- the program

    async def _run_request(self):
        if self._application.is_async:
            await asyncio.create_task(self._request_with_counted_awaits())
            # After a cancellation, SQLAlchemy 2.0 closes a session in a task of its own.
            await until(lambda: not _list_other_tasks())
        else:
            await self._request()
        if proxy := self._application.server.proxy:
            proxy.forget_interruptions()

    async def _request_with_counted_awaits(self):
        await self._count_awaits(self._request())

    async def _request(self):
        try:
            await self._run_steps_and_handler()
        except asyncio.CancelledError:  # AnyIO's cancellation passes every handler
            self._errors.append("CancelledError")
        try:
            await self._catch(self._finish())
        except asyncio.CancelledError:
            self._errors += ["CancelledError"] * ("CancelledError" not in self._errors)

    async def _run_steps_and_handler(self):
        main, handler = self._program.root.steps
        if await self._catch(self._run_steps(main, 1)):
            await self._catch(self._run_steps(handler, 1 + len(list_steps(main))))

    async def _finish(self):
        try:
            await self._begin_step(len(self._names) - 1)
        finally:
            await self._application.finish_request()

    async def _catch(self, steps):
        """Run `steps` as a request does inside `try` and `asyncio.timeout`. Return whether they have raised."""
        try:
            await steps
        except (Exception, Interrupt, asyncio.CancelledError) as error:
            if isinstance(error, asyncio.CancelledError):
                if self._disturbance.kind == "cancel always":
                    raise
                asyncio.current_task().uncancel()
            self.error_indexes[self._position] = len(self._errors)
            self._errors.append(type(error).__name__)
            return True
        return False

    async def _run_steps(self, block, position):
        """Run the steps inside `block`, which is at `position`, and begin the step that ends it."""
        position += 1
        for step in block.steps:
            await self._begin_step(position)
            if isinstance(step, str):
                await self._act(step, position)
            else:
                await self._run_block(step, position)
            position += len(list_steps(step))
        await self._begin_step(position)

    async def _act(self, action, position):
        row = f"row {position}"
        if action in WRITES and not self._application.awaits_rollback():
            for key in self._running_keys:
                self._written[key].add(row)
        self._has_session_written |= action not in _HARMLESS
        await resolve(self._application.act(action, self._number, row))
        if action == "commit":
            self._committed |= self._uncommitted
            self._has_session_written = False
        if action in ("commit", "rollback", "close", "remove"):
            self._uncommitted.clear()
        is_undisturbed = self._disturbance is None or self._disturbance.step > position
        if action == "repeat" and is_undisturbed:
            await self._repeat_requests()

    async def _repeat_requests(self):
        """Ask for the program's locks again, and for the results whose rows the session has committed."""
        for key, repeat in self._repeats.items():
            if (key in LOCKS and not self._errors) or self._has_committed_result(key):
                try:
                    await repeat()
                except holdfast.HoldfastError as error:
                    self.violations.append(f"repeat: {key!r} has raised {error!r}")

    async def _lock_again(self, key):
        lock = self._client.lock(key, wait=0, transaction=self._application.transaction_option)
        await self._enter(lock, resolve, None)

    async def _run_block(self, block, position):
        if block.kind == "try":
            await self._catch(self._run_steps(block, position))
        elif block.kind in CALLS:
            await self._call(block, position)
        elif block.kind in LOCKS and self._is_guarded:
            lock = self._client.lock(block.kind, transaction=self._application.transaction_option)
            self._repeats[block.kind] = functools.partial(self._lock_again, block.kind)
            await self._enter(lock, self._run_guarded_steps, block, position, block.kind)
        elif block.kind in LOCKS:
            await self._run_steps(block, position)
        else:
            await self._enter(
                self._application.open_block(block.kind), self._run_steps, block, position
            )

    async def _enter(self, manager, function, *arguments):
        if self._application.is_async:
            async with manager:
                await function(*arguments)
        else:
            with manager:
                await function(*arguments)

    async def _run_guarded_steps(self, block, position, key):
        self._written.setdefault(key, set())
        self._running_keys.append(key)
        try:
            await self._run_steps(block, position)
        finally:
            self._running_keys.pop()

    async def _call(self, block, position):
        if not self._is_guarded:
            await self._run_steps(block, position)
            if block.kind == "unstorable once":
                raise holdfast.ResultNotStorable("as it is with Holdfast")
            return
        key = f"{block.kind} {position}"
        self._claimed[key] = _name_last_row(block, position)

        def define(result, *, runs_steps=True):
            async def run(*_):
                if runs_steps:
                    await self._run_guarded_steps(block, position, key)
                return result

            def run_blocking(*_):
                return run_without_loop(run())

            return run if self._application.is_async else run_blocking

        async def call():
            options = {"transaction": self._application.transaction_option}
            if "once" in block.kind:
                result = iter(()) if block.kind == "unstorable once" else "result"
                await resolve(self._client.once(key, **options)(define(result))())
                return
            is_paid = block.kind == "payment"
            outcome = holdfast.Paid("id") if is_paid else holdfast.Processing()
            book = define(None, runs_steps=is_paid)
            declare = self._client.payment(key, find=None, book=book, resend_for=0, **options)
            await resolve(declare(define(outcome, runs_steps=not is_paid))())

        await call()
        if block.kind in ("once", "payment"):
            self._repeats[key] = call
            (self._uncommitted if self._has_session_written else self._committed).add(key)
            if self._application.awaits_rollback():
                self._doomed.add(key)

    # -- the disturbance

    async def _begin_step(self, position):
        self._position = position
        is_over = not self._running_keys and not self._application.is_in_transaction()
        await self._observe(
            self._names[position], is_over=is_over, lets_time_pass=self._program.is_slow
        )
        if self._disturbance is None or self._disturbance.step != position:
            return
        kind, count = self._disturbance.kind, self._disturbance.count
        if kind == "raise":
            raise LookupError
        if kind == "interrupt":
            raise Interrupt
        if kind.startswith("lose ") and count == CONNECTION_QUERY:
            connection = await self._application.find_connection()
            self._application.server.proxy.interrupt(0, "request", "cut")
            await connection.exec_driver_sql("SELECT 1")
        elif kind.startswith("lose "):
            self._application.server.proxy.interrupt(count, kind.removeprefix("lose "), "cut")
        elif count == QUERY:
            self._awaits_left = 0
            await resolve(self._application.act("read", self._number, ""))
        elif count == CONNECTION_QUERY:
            connection = await self._application.find_connection()
            self._awaits_left = 0
            await connection.exec_driver_sql("SELECT 1")
        else:
            self._awaits_left = max(count - 1, 0)
            if count == 0:
                await asyncio.sleep(0)

    @types.coroutine
    def _count_awaits(self, coroutine):
        """Pass the awaits of `coroutine` on to the event loop, and cancel the task at the chosen one."""
        resume, value = coroutine.send, None
        while True:
            try:
                future = resume(value)
            except StopIteration:
                return
            if not self._is_observing and self._is_cancellation_due():
                asyncio.current_task().cancel()
            try:
                resume, value = coroutine.send, (yield future)
            except BaseException as error:  # noqa: BLE001 - passed on
                resume, value = coroutine.throw, error

    def _is_cancellation_due(self):
        if self.cancelled_at is not None:
            return self._disturbance.kind == "cancel always"
        if self._awaits_left is None:
            return False
        self._awaits_left -= 1
        if self._awaits_left < 0:
            self.cancelled_at = self._position
        return self.cancelled_at is not None

    # -- the properties

    async def _observe(self, step, *, is_over, lets_time_pass):
        """Note the rows whose key is free. If the transaction and the guarded parts are over, check that all keys are."""
        if not self._is_guarded:
            return
        if lets_time_pass:
            self._is_observing = True
            advance = (
                self._cluster.advance if self._application.is_async else self._cluster.advance_sync
            )
            await resolve(advance(SOON_SECONDS))
            self._is_observing = False
        held = set(self._cluster.held())
        unprotected = {
            row for key, rows in self._written.items() if key not in held for row in rows
        }
        if unprotected:
            for row in unprotected - self._application.server.read_committed(self._number):
                self._exposed.setdefault(row, step)
        if self._program.owner in ON_OUTER_CONNECTION and self._application.is_connection_open():
            held -= set(self._claimed)  # the exception "result on an open connection"
        if is_over and lets_time_pass and held:
            self.violations.append(f"release: {sorted(held)} still held at {step!r}")

    async def _judge_rows(self, rows):
        for row in sorted(rows & set(self._exposed)):
            self.violations.append(
                f"exclusion: the key of {row} was free at {self._exposed[row]!r}"
            )
        for key, row in self._claimed.items():
            closed = (await resolve(self._client.read_lock(key))).closed
            state = closed and closed.by
            if state == "done" and row not in rows:
                self.violations.append(f"done: {key!r} is done without {row}")
            if state is None and key in self._written:
                self.violations.append(f"done: {key!r} is neither done nor in doubt")
            warnings = sum(f"{key!r} stays in doubt" in each for each in self._warnings.messages)
            if warnings > (state != "done") or warnings < (key in self._doomed):
                self.violations.append(f"done: {key!r} is {state}, with {warnings} warnings")
            if state != "done" and row in rows and self._must_be_done(key):
                self.violations.append(f"done: {key!r} is {state}, although nothing has failed")

    def _has_committed_result(self, key):
        """Return whether a session has committed the rows of a result, and nothing has gone wrong so far."""
        return key in self._committed and not self._errors and "rollback" not in self._names

    def _must_be_done(self, key):
        """Return whether nothing can have kept the result of a call with committed rows from being stored."""
        if self._has_committed_result(key) and "outer rollback" not in self._names:
            return True
        has_result = key.startswith(("once", "payment"))
        has_given_up = any(each in self._names for each in ("rollback", "outer rollback"))
        closes = sum(map(self._names.count, ("close", "remove", "repeat")))
        if self._program.owner in ON_OUTER_CONNECTION:
            has_given_up |= self._program.steps[-3] != "commit"
            closes -= 2  # every such program has these
        else:
            has_given_up |= self._program.steps[-1] != "commit" and "begin" not in self._names
        return has_result and not (self._errors or has_given_up or closes)


def _list_other_tasks():
    others = asyncio.all_tasks() - {asyncio.current_task()}
    return [each for each in others if not each.get_name().startswith("holdfast")]


def _name_last_row(block, position):
    """Return the row of the last write that is directly in `block`."""
    position, row = position + 1, None
    for step in block.steps:
        row = f"row {position}" if step in WRITES else row
        position += len(list_steps(step))
    return row
