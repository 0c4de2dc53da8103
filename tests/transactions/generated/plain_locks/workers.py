"""Runs the steps of one worker, each in a turn of its own, and checks what only that worker can see."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib

import holdfast

from ..databases import resolve, run_without_loop
from .model import WorkerModel
from .programs import BLOCK_FORMS, DJANGO, Action, Locked

TTL_SECONDS = 60


class Failure(Exception):
    """An exception of the application."""


class Worker:
    """One thread or task. The schedule reads its attributes only while it is paused, waits for a key, or has ended."""

    def __init__(self, number, run, client):
        self.number, self._run, self._client = number, run, client
        self.model = WorkerModel()
        self.turn = None
        """While the worker is paused, the future that resumes it."""
        self.wanted = None
        """The lock that it is acquiring, or that has just been refused."""
        self.refusal = None
        self.is_refusal_judged = False
        self.wanted_row = None
        self.has_ended = False
        self._access = None
        self._blocks = 0  # the open blocks of transactions and savepoints
        self._is_broken = False  # whether the database has raised, so that the request must end
        self._may_notice_loss = False
        self._stored_after_loss = []
        self._loaded = {}

    @property
    def is_acquiring(self):
        """Whether it has asked for a lock, and has no answer yet. A refusal is cleared last, so it is read first."""
        return self.refusal is None and self.wanted is not None

    def _note(self, event):
        self._run.trace.append(f"worker {self.number}: {event}")

    def _violate(self, name, detail):
        self._run.violate(name, f"worker {self.number} {detail}")

    async def _pause(self):
        """Wait for the next turn. The cancellation that reports a lost lock is put off until then."""
        if (
            self._access.has_unflushed_changes
        ):  # any statement may flush them under the running locks
            self.model.note_possible_write()
        turn, cancellation = concurrent.futures.Future(), None
        self._run.announce(self, turn=turn)
        while self._run.bank.is_async and not turn.done():
            try:
                await asyncio.shield(asyncio.wrap_future(turn))
            except asyncio.CancelledError as error:
                cancellation = error
        turn.result()
        self._may_notice_loss = self.model.may_notice_loss
        if cancellation:
            raise cancellation

    async def serve(self, requests):
        try:
            for each in requests:
                await self._serve_request(each)
        finally:
            self._run.announce(self, has_ended=True)

    async def _serve_request(self, request):
        self._access = self._run.bank.open_access(self._run.program, self._note_commit)
        self._is_broken, self._loaded = False, {}
        await resolve(self._access.open())
        try:
            await self._run_steps(request.steps)
        except Exception as error:  # noqa: BLE001 - judged
            self._judge_error(error)
        finally:
            if self.model.changes:
                self._run.reach("close with changes")
            await resolve(self._access.close())
            self.model.end_transaction()
        self._note("closes")
        await self._pause()

    def _judge_error(self, error):
        self._note(f"catches {type(error).__name__}")
        if isinstance(error, holdfast.LockLost) and self._may_notice_loss:
            return
        is_snapshot = isinstance(error, holdfast.Unsuitable) and "READ COMMITTED" in str(error)
        if is_snapshot and self._run.bank.has_snapshots:
            self._run.reach("old snapshot refused")
        elif not isinstance(error, Failure | holdfast.NotAcquired):
            self._violate("needless error", f"got {error!r}")

    async def _run_steps(self, steps):
        for step in steps:
            await self._pause()
            if isinstance(step, Action):
                await self._act(step)
            elif isinstance(step, Locked):
                await self._run_locked(step)
            elif step.kind == "try":
                await self._try(step.steps)
            else:
                await self._run_transaction(step)
        await self._pause()

    async def _try(self, steps):
        try:
            await self._run_steps(steps)
        except (Failure, holdfast.NotAcquired, holdfast.LockLost) as error:
            if self._is_broken:
                raise
            self._judge_error(error)

    # -- the database

    @contextlib.contextmanager
    def _using_database(self):
        try:
            yield
        except Exception as error:
            self._is_broken |= not isinstance(error, Failure | holdfast.NotAcquired)
            if isinstance(error, holdfast.LockLost) and self.model.is_doomed:
                self._run.reach("doomed transaction stopped")
            raise

    async def _act(self, action):
        name, account = action
        use = self.model.find_lock(account) if account else None
        if name == "raise":
            raise Failure
        with self._using_database():
            if name == "load":
                self._loaded[account] = await resolve(self._access.read(account))
                self._note(f"loads {account}: {self._loaded[account]}")
            elif name == "read" and use:
                await self._read(account, use)
            elif name == "change" and use and not use.lock.is_reader:
                await self._change(account, use)
            elif name in self._access.actions and (name == "flush" or not self._blocks):
                await self._call(name)

    async def _call(self, name):
        self._note(f"calls {name}")
        if name == "rollback" and self.model.list_kept_uses():
            self._run.reach("rollback frees a key")
        try:
            await resolve(getattr(self._access, name)())
        except holdfast.LockLost:
            if name == "commit":
                await self._commit_again()
            raise
        if name == "close":
            self._loaded = {}
            await resolve(self._access.open())
        if name in ("rollback", "close"):
            self.model.end_transaction()

    async def _commit_again(self):
        """Repeat a refused commit. Whether or not that raises, the balances will show if it has stored anything."""
        if self.model.is_doomed:
            self._run.reach("doomed transaction stopped")
        self.model.roll_back_to(0)
        with contextlib.suppress(holdfast.LockLost, *self._access.errors):
            await self._access.commit()

    async def _read(self, account, use):
        balance = await resolve(self._access.read(account))
        self._note(f"reads {account}: {balance}")
        if self._access.is_in_transaction():
            self.model.note_read()
        if self._loaded.pop(account, balance) != balance and not self.model.changes:
            self._run.reach("loaded before another's commit")
        if not (use.is_suspect or self._run.ledger.is_right(account, balance, self.model.changes)):
            self._violate("stale read", f"has read {balance} from {account}")
        return balance

    async def _change(self, account, use):
        balance = await self._read(account, use)
        self.wanted_row = account
        try:
            await self._pause()
        finally:
            self.wanted_row = None
        if self._run.is_row_locked(self, account):
            raise Failure("the database's wait for the row has timed out")
        if self.model.has_uncovered_handle:
            raise Failure("the caller has checked its grant")
        amount = next(self._run.ledger.amounts)
        self._note(f"writes {account}: {balance} + {amount}")
        self.model.note_change(account, amount)
        try:
            await resolve(self._access.write(account, balance + amount))
            if self._access.commits_each_write:
                self._note_autocommit(account)
        finally:
            if self._access.commits_each_write:
                self.model.end_transaction()

    def _note_autocommit(self, account):
        """Record a write without a transaction. After a loss it is stored, and the end of the lock's block must raise."""
        self._run.ledger.commit(self.model.changes)
        if any(each.is_suspect for each in self.model.running):
            self._run.reach("autocommit in a lost block")
            self._run.ledger.excuse_account(account)

    async def _run_transaction(self, block):
        is_savepoint = self._access.is_in_transaction() or (
            block.kind == "savepoint" and self._run.bank.owner != DJANGO
        )
        self._note("begins a savepoint" if is_savepoint else "begins a transaction")
        count = len(self.model.changes)
        self._blocks += 1
        try:
            with self._using_database():
                async with self._access.begin_savepoint() if is_savepoint else self._access.begin():
                    await self._run_steps(block.steps)
        except BaseException as error:
            if is_savepoint and len(self.model.changes) > count:
                self._run.reach("savepoint undoes a change")
            self.model.roll_back_to(count)
            if self._stored_after_loss and isinstance(error, holdfast.LockLost):
                self._run.reach("stored after a loss, and reported")
                self._run.ledger.excuse(self._stored_after_loss)
                self._stored_after_loss = []
            raise
        finally:
            self._blocks -= 1
            if not is_savepoint:
                self.model.end_transaction()
            self._check_silent_commit()

    def _note_commit(self):
        self._note("has committed")
        if self.model.is_doomed:
            self._stored_after_loss = self.model.changes
        if self.model.changes:
            self._run.reach(
                "commit after the block" if self.model.list_kept_uses() else "commit in the block"
            )
        self._run.ledger.commit(self.model.changes)
        self.model.end_transaction()
        is_in_atomic = self._run.bank.owner == DJANGO and self._blocks
        if not is_in_atomic:  # `atomic()` can still raise
            self._check_silent_commit()

    def _check_silent_commit(self):
        if self._stored_after_loss:
            self._violate("silent commit", "has committed after a known loss")
            self._run.ledger.excuse(self._stored_after_loss)
            self._stored_after_loss = []

    # -- the locks

    async def _run_locked(self, lock):
        tokens, use = {}, None

        async def run_body():
            nonlocal use
            self._run.announce(self, wanted=None)
            use = self.model.begin_use(lock)
            tokens.update(self._run.cluster.held())
            try:
                await self._run_steps(lock.steps)
            finally:
                self._note(f"leaves {lock.keys}")
                self._note_exit(lock)
                self.model.end_use()

        self._note(f"asks for {lock._replace(steps=...)}")
        if any(set(lock.keys) & set(each.lock.keys) for each in self.model.list_kept_uses()):
            self._run.reach("kept key taken again")
        self._run.announce(self, wanted=lock)
        try:
            await self._call_under_lock(lock, run_body)
        except holdfast.NotAcquired as error:
            if self.wanted is lock:
                self.refusal, self.is_refusal_judged = error, False
                await self._pause()
            raise
        finally:
            self.wanted = self.refusal = None
        if use.is_lost and lock.form in BLOCK_FORMS:
            self._violate("silent loss", f"has left the lost lock on {lock.keys} without an error")
        self._check_free_at_once(lock, tokens)

    def _note_exit(self, lock):
        if self.model.running[-1] in {use for each in self.model.changes for use in each.uses}:
            self._run.reach(f"kept after {lock.form}")
            self._run.reach("kept for a reader", lock.is_reader)
            self._run.reach("kept after a re-entry", lock.is_reentry)
            self._run.reach("several keys kept", len(lock.keys) > 1)
            self._run.reach("kept for an unflushed change", self._access.has_unflushed_changes)

    def _check_free_at_once(self, lock, tokens):
        if (
            lock.is_reader
        ):  # the token may be another reader's; the schedule checks the key after this turn
            return
        held = self._run.cluster.held()
        for key in set(lock.keys) - self.model.find_allowed_keys():
            self._run.reach("freed in a transaction with changes", bool(self.model.changes))
            if key in held and held[key] == tokens.get(key):
                self._violate("needless hold", f"has not freed {key} at once")

    async def _call_under_lock(self, lock, body):
        options = {"wait": lock.wait, **self._run.lock_options}
        if lock.form == "acquire_lock":
            if not await resolve(self._client.acquire_lock(lock.keys, **options)):
                raise holdfast.NotAcquired("acquire_lock has returned False")
            try:
                return await body()
            finally:
                await resolve(self._client.release_lock(lock.keys))
        options |= {
            "reentrant": lock.is_reentry,
            "mode": "shared" if lock.is_reader else "exclusive",
        }
        if self._run.program.has_own_leases:
            options["ttl"] = TTL_SECONDS
        is_async = self._run.bank.is_async
        if lock.form == "locked":
            declare = self._client.locked(list(lock.keys), **options)
            return await resolve(declare(body if is_async else lambda: run_without_loop(body()))())
        made = self._client.lock(list(lock.keys), **options)
        if lock.form == "acquire()":
            await resolve(made.acquire())
            try:
                return await body()
            finally:
                await resolve(made.release())
        if is_async:
            async with made:
                return await body()
        with made:
            return await body()
