"""Runs a program of `handle_programs.py`, and compares the client and the store with the model after each step.

A step is followed until every open call has returned or is queued at the store, so no outcome depends on timing.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

import holdfast
from kit.waiting import PAUSE_SECONDS_MIN, WITHIN_SECONDS, block_until

from .actors import DIRECT, Host, call_directly
from .callers import Callers
from .handle_model import HandleModel, Outcome, Use
from .handle_programs import KEYS, POOL, WRITER_KEY, Commit, Form, NextJob, Release, Take
from .properties import Property, Violation
from .stage import WAIT_SECONDS

if TYPE_CHECKING:
    from concurrent.futures import Future

    from .actors import Call, Route
    from .handle_programs import HandleProgram, Step
    from .stage import Stage

SPARE: Final = "spare"
"""An actor that takes no lock, and so is always free to release one by its grant."""
WRITER: Final = "writer"


class _Request(NamedTuple):
    """An acquire that may wait at the store."""

    keys: set[str]
    is_reader: bool
    result: Future[Any]
    use: Use | None
    """None for the writer."""


class HandleRun:
    def __init__(self, stage: Stage, program: HandleProgram) -> None:
        self._stage = stage
        self._program = program
        self._is_async = program.host is Host.TASKS
        self._model = HandleModel(program.host, stage.reached)
        self._callers = Callers()
        self._requests: list[_Request] = []
        self._shared_objects: dict[object, Any] = {}
        self._sessions: dict[str, Session | AsyncSession] = {}
        self._job_number = 1

    def play(self) -> None:
        cast = self._stage.cast
        cast.add_thread(WRITER)
        if not self._is_async:
            cast.add_thread(SPARE)
        if self._program.host is Host.THREADS:
            cast.add_job(POOL, self._program.pool)
        for step in self._program.steps:
            self._play_step(step)
        while self._finish_one_use():
            pass
        assert not self._model.list_open_holds()
        assert not self._requests

    def _play_step(self, step: Step) -> None:
        match step:
            case Take():
                self._take(step)
            case Release():
                self._release_chosen(step)
            case Commit(position):
                if callers := self._list_open_transactions():
                    self._commit(callers[position])
            case NextJob():
                self._start_next_job()
            case _:
                self._start_writer()

    def _finish_one_use(self) -> bool:
        """End one more use or transaction, by its own handle if possible. Return False if none is left."""
        for use in reversed(self._model.uses):
            if use.is_unfinished and self._release(use, use.take.actor, DIRECT, by_grant=False):
                return True
        if any(self._commit(caller) for caller in self._list_open_transactions()):
            return True
        running = [use for use in reversed(self._model.uses) if use.is_running]
        return any(self._release(use, SPARE, DIRECT, by_grant=True) for use in running)

    # -- actors

    def _name_caller(self, actor: str) -> str:
        return f"job{self._job_number}" if actor == POOL else actor

    def _is_free(self, actor: str, route: Route) -> bool:
        """Return whether the waiter leaves `actor`, its event loop and the thread of `route` free."""
        waiter = self._model.waiter
        if waiter is None or actor == SPARE:
            return True
        is_loop_or_thread_busy = waiter.take.route.is_direct or route.changes_thread
        if self._program.host is Host.BLOCKING_TASKS and is_loop_or_thread_busy:
            return False
        return actor != waiter.take.actor

    def _start_next_job(self) -> None:
        caller = self._name_caller(POOL)
        is_in_block = any(use.is_inside and use.caller == caller for use in self._model.uses)
        if is_in_block or not self._is_free(POOL, DIRECT):
            return
        self._stage.note_step(f"{caller} returns to its pool ({self._program.pool.value})")
        self._stage.cast.end(POOL)
        self._stage.cast.add_job(POOL, self._program.pool)
        self._job_number += 1

    def _start_writer(self) -> None:
        if self._model.is_writer_waiting:
            return
        lock = self._stage.observer.lock(self._stage.build_key(WRITER_KEY), wait=WAIT_SECONDS)

        async def write() -> None:
            with lock:
                pass

        self._stage.note_step(f"another client waits for {WRITER_KEY}")
        self._model.is_writer_waiting = True
        result = self._stage.cast.start(WRITER, write)
        self._requests.append(_Request({WRITER_KEY}, False, result, None))
        self._check_store()

    # -- acquires

    def _build_keys(self, take: Take) -> str | list[str]:
        keys = [self._stage.build_key(name) for name in take.keys]
        return keys[0] if len(keys) == 1 else keys

    def _build_lock(self, take: Take, caller: str) -> Any:
        client, keys = self._stage.client, self._build_keys(take)
        options = {
            "mode": "shared" if take.is_reader else "exclusive",
            "reentrant": take.is_reentrant,
        }
        if take.on_shared_object:
            identity = (take.keys, take.is_reader, take.is_reentrant)
            if identity not in self._shared_objects:
                self._shared_objects[identity] = client.lock(keys, **options)
            return self._shared_objects[identity]
        if take.in_transaction:
            if caller not in self._sessions:
                self._sessions[caller] = AsyncSession() if self._is_async else Session()
            options["transaction"] = self._sessions[caller]
        if take.form is Form.LOCKED:
            body = _yield_grant_async if self._is_async else _yield_grant
            return client.locked(keys, wait=take.wait, **options)(body)()
        return client.lock(keys, wait=take.wait, **options)

    async def _acquire(self, use: Use, call: Call) -> Any:
        """Make the acquire of `use` on its actor, and return the grant, or None if `acquire_lock` has returned False."""
        take, client = use.take, self._stage.client
        if take.in_transaction and use.caller not in self._list_open_transactions():
            session = self._sessions[use.caller]
            (session.sync_session if self._is_async else session).begin()
        if take.form.is_block:
            return await call(use.lock.__aenter__ if self._is_async else use.lock.__enter__)
        if take.form is Form.ACQUIRE:
            return await call(use.lock.acquire, take.wait)
        keys = self._build_keys(take)
        is_granted = await call(client.acquire_lock, keys, take.wait)
        grant = client.grant_of(keys if isinstance(keys, str) else keys[0])
        if is_granted and grant is None:
            raise Violation(Property.NOT_REFUSED, f"grant_of does not give {use.name} its grant")
        if is_granted:
            return grant
        if grant is not None and not self._is_acquirer_of(grant, use):
            raise Violation(Property.OWN_FENCE, f"grant_of gives the refused {use.name} a grant")
        return None

    def _is_acquirer_of(self, grant: Any, refused: Use) -> bool:
        return any(
            each.grant is grant and refused.origin.has_made(each.origin)
            for each in self._model.uses
        )

    def _take(self, take: Take) -> None:
        model, stage = self._model, self._stage
        if not self._is_free(take.actor, take.route):
            return
        if model.waiter is not None:
            take = replace(take, wait=0)
        name, caller = f"u{len(model.uses) + 1}", self._name_caller(take.actor)
        is_wrappers = take.route.is_wrapped and take.route.starts_task
        origin = self._callers.begin_call(caller, take.route)
        use = Use(name, take, f"the wrapper of {name}" if is_wrappers else caller, origin)
        if model.is_beyond_model(use):
            return
        stage.note_step(f"{caller}: {name} = {take}")
        if take.form is not Form.KEY:
            use.lock = self._build_lock(take, caller)
        correct = model.predict(use)
        keys = model.list_lacking_keys(use)
        model.uses.append(use)
        origin.note_acquire(use.names, is_granted=False)
        result = stage.cast.start_through(
            take.actor, take.route, lambda call: self._acquire(use, call)
        )
        request = _Request(keys, take.is_reader, result, use)
        self._requests.append(request)
        tokens = self._settle()
        if result.done():
            self._requests.remove(request)
            self._judge_acquire(use, self._record_result(use, result, tokens), correct)
        else:
            model.waiter = use
            self._judge_acquire(use, Outcome.QUEUED, correct)
        self._check_store()

    def _record_result(self, use: Use, result: Future[Any], tokens: dict[str, set[int]]) -> Outcome:
        try:
            grant = result.result()
        except holdfast.Deadlock:
            return Outcome.DEADLOCK
        except holdfast.NotAcquired:
            return Outcome.REFUSED
        return Outcome.REFUSED if grant is None else self._model.begin(use, grant, tokens)

    def _judge_acquire(self, use: Use, outcome: Outcome, correct: set[Outcome]) -> None:
        self._stage.note_result(f"{use.name} {outcome.value}")
        others = [each.grant for each in self._model.uses if each is not use]
        if use.grant is not None and any(use.grant is grant for grant in others):
            raise Violation(Property.PROTECTED, f"{use.name} has got the grant of another use")
        for hold in use.holds:
            if hold.first_use.caller != use.caller:
                seen = f"{use.name} has entered the hold of {hold.first_use.name}"
                raise Violation(Property.PROTECTED, seen)
        if outcome in correct:
            return
        if outcome not in (Outcome.GRANTED, Outcome.ENTERED):
            broken = Property.NOT_REFUSED
        elif use.take.is_reader and self._model.is_writer_waiting:
            broken = Property.WRITER_GRANTED
        else:
            broken = Property.PROTECTED
        expected = " or ".join(sorted(each.value for each in correct))
        raise Violation(broken, f"{use.name} {outcome.value}, but in the model it {expected}")

    # -- releases

    def _release_chosen(self, step: Release) -> None:
        model = self._model
        if step.is_surplus:
            uses = [use for use in model.uses if not use.is_running and use is not model.waiter]
        else:
            uses = [use for use in model.uses if use.is_unfinished]
        if not uses:
            return
        use = uses[step.position % len(uses)]
        actor, route = use.take.actor, step.route
        if step.by_other_actor:
            actor = "b" if actor == "a" else "a"
        if not self._release(use, actor, route, by_grant=step.by_grant):
            self._release(use, use.take.actor, DIRECT, by_grant=False)

    def _release(self, use: Use, actor: str, route: Route, *, by_grant: bool) -> bool:
        """Call a handle of `use`, which ends the use that the model names. Return False if that is not possible now."""
        model, caller = self._model, self._name_caller(actor)
        is_exit = use.take.form.is_block and not by_grant
        if is_exit:
            if not use.is_inside or caller != use.caller:
                return False
            use, route = model.find_innermost_block(use), DIRECT
        if not self._is_free(actor, route) or (by_grant and use.grant is None):
            return False
        origin = self._callers.begin_call(caller, route)
        ended = use if by_grant or is_exit else model.find_subject(use, origin)
        if ended is None and use.is_running:
            return False
        if ended is None and use.lock is not None and model.is_in_block_of_object(use, actor):
            return False
        self._count_release(ended or use, caller)
        self._stage.note_step(
            f"{caller}: {route.describe(_describe_release(use, by_grant=by_grant))}"
        )
        was_running = ended is not None and ended.is_running
        if ended is not None:
            self._stage.note_result(f"it means {ended.name}")
            is_open = ended.caller in self._list_open_transactions()
            model.end(ended, origin, by_grant=by_grant, is_transaction_open=is_open)
        result = self._stage.cast.start_through(
            actor, route, lambda call: self._call_release(use, call, by_grant=by_grant)
        )
        try:
            result.result(WITHIN_SECONDS)
        except RuntimeError as error:
            # A lock object that has nothing to release says so.
            if was_running or by_grant or use.take.form is not Form.ACQUIRE:
                raise Violation(Property.FREED, f"the release raises {error!r}") from error
        self._check_store()
        return True

    def _count_release(self, use: Use, caller: str) -> None:
        reached = self._stage.reached
        others = [each for each in self._model.uses if each is not use and each.is_open]
        shares_hold = any(each.holds == use.holds for each in others)
        if use.grant is None:
            reached["a refused caller releases beside a holder"] += bool(others)
        elif not use.is_running:
            reached["a repeated release beside a use of the same hold"] += shares_hold
        else:
            reached["a first use ends before a nested one"] += (
                shares_hold and use.holds[0].first_use is use
            )
            reached["another caller releases"] += caller != use.caller
            reached["a list of keys is released"] += (
                use.take.form is Form.KEY and len(use.take.keys) > 1
            )

    async def _call_release(self, use: Use, call: Call, *, by_grant: bool) -> None:
        client = self._stage.client
        if by_grant:
            await call(client.release_lock, use.grant)
        elif use.take.form is Form.KEY:
            await call(client.release_lock, self._build_keys(use.take))
        elif use.take.form is Form.ACQUIRE:
            await call(use.lock.release)
        else:
            await call(
                use.lock.__aexit__ if self._is_async else use.lock.__exit__, None, None, None
            )

    def _list_open_transactions(self) -> list[str]:
        return [caller for caller, session in self._sessions.items() if session.in_transaction()]

    def _commit(self, caller: str) -> bool:
        """Commit a caller's transaction. Return False if that caller is waiting."""
        waiter = self._model.waiter
        if waiter is not None and waiter.caller == caller:
            return False
        self._stage.note_step(f"the transaction of {caller} commits")
        self._model.commit(caller)
        commit = self._sessions[caller].commit
        self._stage.cast.start(SPARE, lambda: call_directly(commit)).result(WITHIN_SECONDS)
        self._check_store()
        return True

    # -- the store

    def _settle(self) -> dict[str, set[int]]:
        """Wait until each request has returned or is blocked at the store, and return the tokens that hold each key."""
        return block_until(self._read_tokens_if_settled)

    def _read_tokens_if_settled(self) -> dict[str, set[int]] | None:
        if self._requests:
            concurrent.futures.wait([self._requests[-1].result], PAUSE_SECONDS_MIN)
        waiting = [each for each in self._requests if not each.result.done()]
        locks = {name: self._stage.read_lock(name) for name in KEYS}
        for name, lock in locks.items():
            if lock.queue_length != sum(name in each.keys for each in waiting):
                return None
        awaited_keys: set[str] = set()
        for request in waiting:
            modes = {holder.mode for name in request.keys for holder in locks[name].holders}
            is_excluded = "exclusive" in modes or (bool(modes) and not request.is_reader)
            if request.result.done() or not (is_excluded or request.keys & awaited_keys):
                return None  # on SQL, a waiter finds a free key only at its next poll
            awaited_keys |= request.keys
        return {name: {holder.token for holder in lock.holders} for name, lock in locks.items()}

    def _check_store(self) -> None:
        """Check that the store has exactly the holds of the open uses, and that each grant knows whether it is held."""
        if not self._stage.store.comes_true(lambda: self._compare_holds(self._settle())):
            raise Violation(Property.FREED, "the store keeps a hold whose uses have all ended")
        for use in self._model.uses:
            if use.is_running and use.grant.remaining() == 0:
                raise Violation(Property.PROTECTED, f"the grant of the open {use.name} has ended")
            if self._model.must_report_end(use) and use.grant.remaining() > 0:
                raise Violation(Property.FREED, f"the grant of the ended {use.name} is still held")

    def _compare_holds(self, tokens: dict[str, set[int]]) -> bool:
        """Raise if an open use lacks a key. Return whether the store has no further holds."""
        self._check_protection(tokens)
        self._collect_waiters(tokens)
        self._check_protection(tokens)
        return set().union(*tokens.values()) == {
            hold.token for hold in self._model.list_open_holds()
        }

    def _check_protection(self, tokens: dict[str, set[int]]) -> None:
        for use in self._model.uses:
            own_tokens = {hold.token for hold in use.holds}
            for key in use.take.keys:
                if use.is_open and not own_tokens & tokens[key]:
                    raise Violation(Property.PROTECTED, f"{use.name} is open, but has lost {key}")

    def _collect_waiters(self, tokens: dict[str, set[int]]) -> None:
        for request in [each for each in self._requests if each.result.done()]:
            self._requests.remove(request)
            if request.use is None:
                request.result.result()
                self._model.is_writer_waiting = False
                self._stage.note_result("the writer is granted")
                continue
            self._model.waiter = None
            outcome = self._record_result(request.use, request.result, tokens)
            self._judge_acquire(request.use, outcome, {Outcome.GRANTED})
            self._stage.reached["a waiter is granted"] += 1


def _describe_release(use: Use, *, by_grant: bool) -> str:
    if by_grant:
        return f"release_lock(grant of {use.name})"
    if use.take.form is Form.KEY:
        return f"release_lock(key of {use.name})"
    if use.take.form is Form.ACQUIRE:
        return f"(lock of {use.name}).release()"
    return f"the block of {use.name} exits"


@contextlib.contextmanager
def _yield_grant() -> Any:
    yield holdfast.current_grant()


@contextlib.asynccontextmanager
async def _yield_grant_async() -> Any:
    yield holdfast.current_grant()
