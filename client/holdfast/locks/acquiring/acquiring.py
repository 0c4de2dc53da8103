"""`Acquirer`, where every acquire enters the event loop. It reuses what the caller holds, and requests the rest.

    the caller                                                   the acquire
    holds the keys, and passes `reentrant=True`                  enters that lock again, and sends nothing
    has one lender with all the keys                             enters that lock, and sends nothing
    has several lenders with all the keys, and is no `once`      enters the newest, which borrows from the others
    has lenders for only some of the keys                        borrows those, and requests the others
    is a reader, and already reads some of the keys              asks without queueing; see below
    otherwise                                                    requests them (`acquire_loop.py`), or is refused its own lock

A database transaction *keeps* the locks under which it has written, those with `transaction=`, and those of a `once` call that has
returned inside it, until it ends. Such a lock is a *lender* of its keys to the later calls of that transaction, which would
otherwise wait for their own commit.

A *nested reader* must never queue for a key that it already reads:

    time 0  a function takes k as a reader
    time 1  a writer waits for k, and so for that function
    time 2  the function's helper takes k as a reader; in the queue it would wait for the writer, and so for itself

So it first asks without queueing, which gives it a lock of its own unless something is in its way. If it is refused for waiters,
it enters a lock of the caller that has all its keys and still admits readers (`sessions/reentries.py`). Otherwise it may queue only
if its wait can end without the caller (`sessions/self_waits.py`), and gets `Deadlock` if not.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from holdfast import wire
from holdfast.errors import Deadlock, NotAcquired, UnknownOutcome, Unreachable
from holdfast.locks import tracing
from holdfast.locks.acquiring.acquire_loop import AcquireLoop, rank_new_acquire
from holdfast.locks.acquiring.acquire_steps import AcquireCall
from holdfast.locks.acquiring.claiming import wait_for_lost_locks
from holdfast.locks.acquiring.transaction_waits import acquire_beside_transactions
from holdfast.locks.grant import copy_grant, detach_from_hold, hold_of, wrap_hold
from holdfast.locks.options import AttemptOptions, BorrowingOptions
from holdfast.locks.sessions.claims import claim_of
from holdfast.locks.sessions.context_holds import is_in_context
from holdfast.locks.sessions.reentries import Reentries
from holdfast.locks.sessions.self_waits import can_be_waited_for
from holdfast.protocol.bodies import ReadLocksBody
from holdfast.protocol.key_twins import (
    TwinnedKeys,
    add_twins,
    list_plain_keys,
    list_printed_keys,
    map_twins,
)
from holdfast.results.parsing import parse_lock_info
from holdfast.runtime.logs import log
from holdfast.stores.connection.admission import CONTINUING

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Mapping

    from holdfast.locks.acquiring.acquire_loop import Takeover
    from holdfast.locks.acquiring.acquire_steps import AcquireSteps
    from holdfast.locks.grant import Grant
    from holdfast.locks.keys.templated_keys import TemplateSource
    from holdfast.locks.options import LockOptions
    from holdfast.locks.sessions.claims import Claim
    from holdfast.locks.sessions.hold import ClientHold
    from holdfast.locks.timings import Recorder

_TEMPORARY_CODES: Final = (wire.Code.HELD, wire.Code.CLOSED)
"""The refusals of a request without a wait that a wait may outlast."""
_OWN_READER_MESSAGE: Final = (
    "the caller already reads {!r}, for which a writer waits, so this lock would wait for itself; take that key and the "
    "further ones in separate shared locks, or all of them in the outer lock"
)
_OTHER_TASK_MESSAGE: Final = (
    "another task on this thread reads {!r}, for which a writer waits, so the blocking client would stop that task for ever; "
    "under asyncio, use holdfast.connect and `await`"
)
_ENDED_READER_MESSAGE: Final = (
    "the caller already reads {!r}, for which a writer waits, and the outer use of that lock has ended, so this lock would "
    "wait for itself; release the earlier locks first, or give a finite wait if another task or thread releases them"
)


class Acquirer:
    """Acquires locks for one client."""

    def __init__(self, steps: AcquireSteps) -> None:
        self.steps: Final = steps
        self._requester = steps.requester
        self._holds = steps.holds

    async def wait_for_free_place(
        self, wait: float, template: TemplateSource | None, *, is_once: bool = False
    ) -> float:
        """Queue a call before it prepares its acquire, if that would have to queue anyway. The acquire then takes the place.

        `asyncio.gather` starts all its calls in one iteration of the event loop. Preparing 100,000 of them would outlast a lease.
        Returns the seconds that the call has queued, or 0.0 if nothing is measured.
        """
        places = self._requester.admission.places
        if places.has_room():
            return 0.0
        self.steps.check_open()
        if self._holds.is_holding(asyncio.current_task()):
            return 0.0  # it may re-enter its lock, which needs no place
        queueing = places.enter(rank_new_acquire(), self._requester.clock.now() + wait)
        seconds = 0.0
        if tracing.recorder is None:
            await queueing
        else:
            seconds = await tracing.recorder.time_queue(queueing, template, is_once=is_once)
        places.leave_to_reenter()
        return seconds

    def acquire(
        self,
        keys: tuple[str, ...],
        options: LockOptions,
        holder: object,
        user: object,
        stop_body: Callable[[], object] | None = None,
        takeover: Takeover | None = None,
        outer_read: ClientHold | None = None,
        queued_seconds: float = 0.0,
    ) -> Coroutine[Any, Any, ClientHold]:
        """Acquire `keys`, and return the lock, which `user` has entered. `AcquireCall` describes the arguments.

        A blocking caller passes a `takeover`, and must enter the lock and time the call itself.
        """
        call = AcquireCall(keys, options, holder, user, stop_body, None, outer_read)
        if self._holds.has_served_transactions or type(options) is BorrowingOptions:
            is_begun = takeover is not None and takeover.request is not None
            acquire = partial(self._start_acquire, takeover=takeover)
            work = acquire_beside_transactions(self._holds, call, acquire, may_limit=not is_begun)
        else:
            work = self._start_acquire(call, takeover)
        if tracing.recorder is None or takeover is not None:
            return work
        return _time_acquire(tracing.recorder, work, call, queued_seconds)

    def _start_acquire(
        self, call: AcquireCall, takeover: Takeover | None
    ) -> Coroutine[Any, Any, ClientHold]:
        options, claim = call.options, claim_of(call.user)
        if claim is not None:
            return self._acquire_with_claim(call, takeover, claim)
        if options.reentrant or call.outer_read or self._holds.by_key:  # that has every lender
            return self._reuse_or_request(call, takeover)
        if options.mode == "shared" and self._holds.is_holding(call.holder):  # a nested reader?
            return self._reuse_or_request(call, takeover)
        return AcquireLoop(self.steps, call, takeover).run()

    async def _acquire_with_claim(
        self, call: AcquireCall, takeover: Takeover | None, claim: Claim
    ) -> ClientHold:
        """Acquire for `acquire_lock` or `acquire()`, which a lost lock may hold up. A blocking caller takes the claim itself."""
        started_at = self._requester.clock.now() if takeover is None else takeover.started_at
        is_begun = takeover is not None and takeover.request is not None
        while True:
            if not is_begun and claim.may_have_to_wait():
                await wait_for_lost_locks(self.steps, call, claim, started_at)
                call = replace(call, started_at=started_at)
            hold = await self._reuse_or_request(call, takeover)
            if takeover is not None or _take_claim(hold, call, claim):
                return hold

    async def _reuse_or_request(self, call: AcquireCall, takeover: Takeover | None) -> ClientHold:
        if type(call.keys) is TwinnedKeys and call.options.reentrant:
            printed = list_printed_keys(call.keys)
            find_own = partial(
                self._holds.find_reenterable, options=call.options, holder=call.holder
            )
            if find_own(printed) is not None:
                call = replace(call, keys=printed)
            elif (outer := find_own(list_plain_keys(call.keys))) is not None:
                return await self._acquire_under_twins(call, takeover, outer)
        lenders = self._holds.find_lenders(call.keys, call.options, call.holder)
        if lenders and any(key not in lenders for key in call.keys):
            return await self._borrow_and_request_rest(call, takeover, lenders)
        held = self._enter_own_hold(call, takeover, lenders)
        if held is not None:
            return held
        if call.outer_read or self._holds.is_nested_reader(call.keys, call.options, call.holder):
            return await self._acquire_for_nested_reader(call, takeover)
        return await AcquireLoop(self.steps, call, takeover).run()

    async def _acquire_under_twins(
        self, call: AcquireCall, takeover: Takeover | None, outer: ClientHold
    ) -> ClientHold:
        """Acquire the printed keys of a re-entry whose twins `outer` has. Never queue behind a waiter, which may wait for those."""
        rest = replace(call, keys=tuple(key for key in call.keys if key not in outer.response.keys))
        started_at = self._requester.clock.now()
        try:
            return await AcquireLoop(self.steps, rest, takeover, may_queue=False).run()
        except NotAcquired as refusal:
            may_wait = refusal.code in _TEMPORARY_CODES and call.options.wait_seconds > 0
            if refusal.queue_length > 0 or not may_wait:
                raise
        return await AcquireLoop(self.steps, replace(rest, started_at=started_at), takeover).run()

    async def _acquire_for_nested_reader(
        self, call: AcquireCall, takeover: Takeover | None
    ) -> ClientHold:
        """Acquire shared keys of which the caller already reads some, without queueing behind a writer that waits for it."""
        started_at = self._requester.clock.now()
        try:
            return await AcquireLoop(self.steps, call, takeover, may_queue=False).run()
        except NotAcquired as refusal:
            # The caller's locks are looked up again, because they may have ended meanwhile.
            own = self._holds.list_read_holds(call.keys, call.options, call.holder)
            if _is_only_behind_waiters(refusal):
                for hold in own if call.outer_read is None else [*own, call.outer_read]:
                    if self._enter_as_reader(hold, call, takeover):
                        return hold
            if refusal.code not in _TEMPORARY_CODES or call.options.wait_seconds <= 0:
                raise
            has_waiters = refusal.queue_length > 0
        if has_waiters:
            await self._raise_if_writer_waits(call, own)
        return await AcquireLoop(self.steps, replace(call, started_at=started_at), takeover).run()

    def _enter_as_reader(
        self, hold: ClientHold, call: AcquireCall, takeover: Takeover | None
    ) -> bool:
        """Let a nested reader enter `hold` with a grant of its own. Return False if the lock does not admit it."""
        if not hold.admits_reader_of(list_printed_keys(call.keys)):
            return False
        return _try_to_enter(hold, call, takeover, self._build_grant(hold, call))

    async def _raise_if_writer_waits(self, call: AcquireCall, own: list[ClientHold]) -> None:
        """Raise `Deadlock`, unless the store will, if a writer waits for a lock of the caller that `call` cannot wait for."""
        own = own + self._holds.list_reads_on_loop(call.keys, call.options, call.holder)
        in_the_way = [each for each in own if not can_be_waited_for(each, call.options)]
        # If the call can wait for any of them, `check_call` hides its holder from the store.
        is_named = len(in_the_way) == len(own)
        hold_by_key = {
            key: hold
            for hold in in_the_way
            if not (is_named and self.steps.is_known_to_store(hold, call.holder))
            for key in hold.response.keys
        }
        for key in sorted(hold_by_key.keys() & call.keys):
            if await self._is_writer_behind_readers(key):
                raise Deadlock(_explain_deadlock(hold_by_key[key], key), keys=call.keys)

    async def _is_writer_behind_readers(self, key: str) -> bool:
        """Return whether the store shows a writer that waits for the readers of `key`. A failed read is no evidence."""
        try:
            final = await self._requester.send_with_place(ReadLocksBody(key), CONTINUING)
        except (Unreachable, UnknownOutcome) as error:
            log.debug("could not read the waiters of %r: %s", key, error)
            return False
        if final.response.code is not None:
            return False
        lock = parse_lock_info(final.response.body)
        is_read = all(each.mode == "shared" for each in lock.holders)
        return is_read and any(each.mode == "exclusive" for each in lock.waiters)

    async def _borrow_and_request_rest(
        self, call: AcquireCall, takeover: Takeover | None, lenders: dict[str, ClientHold]
    ) -> ClientHold:
        """Acquire the keys that have no lender. The new lock becomes a user of its lenders, so they last as long as it does."""
        rest = tuple(key for key in call.keys if key not in lenders)
        twins = map_twins(call.keys)
        added = {twin for key, twin in twins.items() if key in lenders and twin not in twins}
        hold = None
        if not added.isdisjoint(rest):
            # A waiter for such a twin also waits for its printed key, and so for this transaction.
            try:
                hold = await AcquireLoop(
                    self.steps, replace(call, keys=rest), takeover, may_queue=False
                ).run()
            except NotAcquired as refusal:
                if refusal.code not in _TEMPORARY_CODES:
                    raise
                if not await self._has_rival(added.intersection(rest), call.options):
                    keys = {key: key if twin in added else twin for key, twin in twins.items()}
                    return await self._reuse_or_request(
                        replace(call, keys=add_twins(keys)), takeover
                    )
        hold = hold or await self._reuse_or_request(replace(call, keys=rest), takeover)
        for lender in lenders.values():
            hold.borrow_from(lender)
        _show_borrowed_keys(hold.find_grant(call.user), call.keys, lenders)
        return hold

    async def _has_rival(self, keys: set[str], options: LockOptions) -> bool:
        """Return whether any of `keys` has a holder that excludes a lock with `options`, or cannot be read."""
        for key in keys:
            final = await self._requester.send_with_place(ReadLocksBody(key), CONTINUING)
            if final.response.code is not None:
                return True
            holders = parse_lock_info(final.response.body).holders
            if any("exclusive" in (each.mode, options.mode) for each in holders):
                return True
        return False

    def _enter_own_hold(
        self, call: AcquireCall, takeover: Takeover | None, lenders: dict[str, ClientHold]
    ) -> ClientHold | None:
        """Enter a lender, or the caller's lock with `reentrant=True`, if it covers all the keys. Return that lock, or None."""
        has_single_lender = len(set(lenders.values())) == 1
        if has_single_lender or (lenders and not isinstance(call.options, AttemptOptions)):
            lender = max(lenders.values(), key=lambda each: each.token)
            for other in lenders.values():
                lender.borrow_from(other)
            grant = self._build_grant(lender, call)
            _show_borrowed_keys(grant, call.keys, lenders)
            return lender if _try_to_enter(lender, call, takeover, grant) else None
        if not call.options.reentrant:
            return None
        held = self._holds.find_reenterable(call.keys, call.options, call.holder)
        if held is None:
            return None
        innermost = next(reversed(held.list_running_users()), None)
        grant = self._build_grant(held, call)
        if (outer := held.find_grant(innermost)) is not None and hold_of(outer) is held:
            copy_grant(grant, outer)
        return held if _try_to_enter(held, call, takeover, grant) else None

    def _build_grant(self, hold: ClientHold, call: AcquireCall) -> Grant:
        grant = self.steps.allocate_grant(call.options)
        wrap_hold(grant, hold)
        return grant


async def _time_acquire(
    recorder: Recorder,
    work: Coroutine[Any, Any, ClientHold],
    call: AcquireCall,
    queued_seconds: float,
) -> ClientHold:
    """Run the acquire `work` for `call`, and record its duration and outcome."""
    timing = hold = None
    try:
        timing = recorder.begin_acquire(call.keys, queued_seconds, may_skip=call.expects_refusals)
        hold = await work
        timing.end_with_grant(hold)
    except BaseException as error:
        work.close()  # it may not have begun
        if hold is not None:  # the error is from a signal handler
            hold.give_back(call.user)
            hold.session.clean_up(hold)
        if timing is not None:
            timing.end_with_error(error)
        raise
    return hold


def _take_claim(hold: ClientHold, call: AcquireCall, claim: Claim) -> bool:
    """Claim the keys of a lock that the caller has entered. Give the lock back as unused if that fails or is interrupted."""
    is_taken = False
    try:
        is_taken = claim.take(hold)
    finally:
        if not is_taken:
            hold.give_back(call.user)
            hold.session.clean_up(hold)
    return is_taken


def _try_to_enter(
    held: ClientHold, call: AcquireCall, takeover: Takeover | None, grant: Grant
) -> bool:
    """Enter a lock of the caller again, or leave that to a blocking caller's thread. Return False if it has just ended."""
    if held.reentries is None:
        held.reentries = Reentries(held.users, held.grant, detach_from_hold)
    held.reentries.add(call.user, grant)
    held.session.note_user(held, call.user)
    held.is_unclean_on_error |= call.options.unclean_on_error
    if takeover is not None or held.enter_again(call.user, call.stop_body):
        return True
    held.give_back(call.user)
    held.session.clean_up(held)
    return False


def _explain_deadlock(hold: ClientHold, key: str) -> str:
    if not is_in_context(hold):
        return _OTHER_TASK_MESSAGE.format(key)
    return (_OWN_READER_MESSAGE if hold.admits_readers else _ENDED_READER_MESSAGE).format(key)


def _is_only_behind_waiters(refusal: NotAcquired) -> bool:
    """Return whether a reader was refused for waiters. If a writer holds a key instead, the caller's lock on it has ended."""
    return refusal.queue_length > 0 and all(each.mode == "shared" for each in refusal.holders)


def _show_borrowed_keys(
    grant: Grant, keys: tuple[str, ...], lenders: Mapping[str, ClientHold]
) -> None:
    """Add to `grant` the keys that the caller's open database transaction already holds (`lenders`).

    The grant gets the transaction's highest fencing token, so that fenced resources accept its writes. A shared key keeps the
    fence of its readers, because a higher one would shut the other readers out.
    """
    uses = [each.kept for each in lenders.values() if each.kept is not None]
    grant.token = max(grant.token, *(each.newest_token for each in uses))
    for each in uses:
        each.newest_token = grant.token
    grant.keys = keys
    fences = {key: fence for key, fence in grant.fences.items() if key in keys}
    for key, lender in lenders.items():
        if lender.response.mode == "exclusive":
            fences[key] = grant.token
        elif key in lender.response.fences:
            fences[key] = lender.response.fences[key]
    grant.fences = fences
    grant.previous_by_key = {key: grant.previous_by_key.get(key) for key in keys}
    grant.checkpoint_by_key = {key: grant.checkpoint_by_key.get(key) for key in keys}
