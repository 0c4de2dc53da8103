"""The model of `handle_programs.py`: who holds what, what an acquire may do, and which use a release ends.

It is written from the manual, and knows nothing of the client's bookkeeping. Of the store it learns only the tokens.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from .actors import Carrier, Host
from .handle_programs import WRITER_KEY, Form, Take

if TYPE_CHECKING:
    from collections import Counter

    from .callers import Origin


class Outcome(enum.Enum):
    GRANTED = "gets a hold of its own"
    ENTERED = "enters an existing hold"
    QUEUED = "waits"
    REFUSED = "is refused"
    DEADLOCK = "raises Deadlock"


@dataclass(eq=False)
class Hold:
    token: int
    keys: set[str]
    first_use: Use

    @property
    def is_shared(self) -> bool:
        return self.first_use.take.is_reader

    def excludes(self, keys: set[str], *, is_reader: bool) -> bool:
        return bool(self.keys & keys) and not (self.is_shared and is_reader)


@dataclass(eq=False)
class Use:
    """One acquire, granted or not."""

    name: str
    take: Take
    caller: str
    """The task, thread or job that owns the use. An acquire in a wrapper coroutine belongs to the wrapper's task."""
    origin: Origin
    lock: Any = None
    grant: Any = None
    holds: list[Hold] = field(default_factory=list)
    """More than one only if it borrows keys from its transaction."""
    is_running: bool = False
    """Whether it is granted, and no handle has released it."""
    is_inside: bool = False
    """Whether its block has yet to exit, which it must even after a release by the grant."""
    is_kept: bool = False
    """Whether an open transaction keeps it."""
    was_kept_at_release: bool = False
    """Whether a transaction kept one of its holds when it was released."""
    has_borrowed: bool = False
    entered_during_first_use: bool = False

    @property
    def is_open(self) -> bool:
        return self.is_running or self.is_kept

    @property
    def names(self) -> tuple[object, ...]:
        """What the guard knows it by: its keys, or its lock object."""
        return self.take.keys if self.take.form is Form.KEY else (id(self.lock),)

    @property
    def is_unfinished(self) -> bool:
        return self.is_running or self.is_inside

    @property
    def pins_its_caller(self) -> bool:
        """Whether only its caller's own progress can end it: it is a running block, or a transaction keeps it."""
        return self.is_kept or (self.is_running and self.take.form.is_block)


class HandleModel:
    def __init__(self, host: Host, reached: Counter[object]) -> None:
        self._host = host
        self._reached = reached
        self.uses: list[Use] = []
        self.waiter: Use | None = None
        """The use that waits. There is at most one, so callers never deadlock each other."""
        self.is_writer_waiting = False

    def list_open_holds(self) -> list[Hold]:
        return list(dict.fromkeys(hold for use in self.uses if use.is_open for hold in use.holds))

    def _list_users(self, hold: Hold) -> list[Use]:
        return [use for use in self.uses if use.is_open and hold in use.holds]

    def _list_own_holds(self, use: Use) -> list[Hold]:
        """Return the holds of the caller of `use` on any of its keys."""
        return [
            hold
            for hold in self.list_open_holds()
            if hold.first_use.caller == use.caller and hold.keys & set(use.take.keys)
        ]

    # -- acquires

    def _list_lenders(self, use: Use) -> list[Hold]:
        """Return the holds of the caller's transaction whose keys a new use borrows."""
        return [hold for hold in self._list_own_holds(use) if self._list_lent_keys(use, hold)]

    def _list_lent_keys(self, use: Use, hold: Hold) -> set[str]:
        """Return the keys that `hold` lends to a new use. One that names no transaction gets none that a running use needs."""
        if hold.is_shared and not use.take.is_reader:
            return set()
        keys, users = hold.keys & set(use.take.keys), self._list_users(hold)
        if use.take.in_transaction:
            return keys if any(each.take.in_transaction for each in users) else set()
        if not any(each.take.in_transaction and hold in each.holds for each in self.uses):
            return set()
        for each in users:
            may_share = use.take.is_reader and each.take.is_reader and not hold.is_shared
            if each.is_running and not may_share:
                keys -= set(each.take.keys)
        return keys

    def list_lacking_keys(self, use: Use) -> set[str]:
        """Return the keys of a new use that its caller's transaction does not lend to it."""
        lent = [self._list_lent_keys(use, hold) for hold in self._list_own_holds(use)]
        return set(use.take.keys).difference(*lent)

    def is_beyond_model(self, use: Use) -> bool:
        """Return whether a new use would chain borrowed keys, or mix them with the keys of another hold of its caller.

        The model knows a use that borrows from one hold of its transaction, and requests the rest. Longer chains are left out.
        """
        own, lenders = self._list_own_holds(use), self._list_lenders(use)
        if len(lenders) > 1:
            return True
        if lenders and any(hold.keys & self.list_lacking_keys(use) for hold in own):
            return True
        return any(len(each.holds) > 1 for hold in own for each in self._list_users(hold))

    def predict(self, use: Use) -> set[Outcome]:
        """Return the correct outcomes of a new use."""
        keys = self.list_lacking_keys(use)
        if not keys:
            self._reached["a transaction lends all keys"] += 1
            return {Outcome.ENTERED}
        outcomes = self._predict_request(use, keys)
        for hold in self._list_own_holds(use):
            if not self._may_enter(use, keys, hold):
                continue
            if self._must_enter(use, hold):
                return {Outcome.ENTERED}
            outcomes.add(Outcome.ENTERED)
        return outcomes

    def _may_enter(self, use: Use, keys: set[str], hold: Hold) -> bool:
        take = use.take
        if hold.is_shared != take.is_reader or not hold.keys >= keys:
            return False
        if take.is_reentrant:
            if not take.runs_in_own_task:
                return True
            self._reached["a task of its own does not re-enter"] += 1
        if not take.is_reader or not self._is_behind_waiter(keys):
            return False
        if self._admits_readers(hold):
            return True
        if any(each.take.in_transaction or each.has_borrowed for each in self._list_users(hold)):
            return True  # the keys of a transaction are its own, also while a writer waits
        self._reached["a hold no longer admits its caller's readers"] += 1
        return False

    def _must_enter(self, use: Use, hold: Hold) -> bool:
        take = use.take
        if not self._is_nested(use, hold):
            return False
        if take.is_reentrant and not take.runs_in_own_task:
            if self.is_writer_waiting and not self._admits_readers(hold):
                self._reached["a re-entry passes a writer"] += 1
            self._reached[f"a re-entry, {take.route.carrier.value}"] += 1
            return True
        if not self._admits_readers(hold):
            return False
        self._reached[f"a nested reader passes a waiter, {take.route.carrier.value}"] += 1
        if not hold.first_use.is_open:
            self._reached["a block admits a reader after the first use"] += 1
        return True

    def _is_nested(self, use: Use, hold: Hold) -> bool:
        """Return whether `use` is sure to run under `hold`: on its thread or task, or as a re-entry within `sync_to_async`."""
        routes = [use.take.route, hold.first_use.take.route]
        if not any(route.changes_thread for route in routes):
            return True
        return use.take.is_reentrant and all(it.carrier is Carrier.SYNC_TO_ASYNC for it in routes)

    def _admits_readers(self, hold: Hold) -> bool:
        return hold.first_use.is_open or any(
            use.entered_during_first_use and use.take.form.is_block and use.is_running
            for use in self._list_users(hold)
        )

    def _is_behind_waiter(self, keys: set[str]) -> bool:
        if self.is_writer_waiting and WRITER_KEY in keys:
            return True
        return self.waiter is not None and bool(keys & self.list_lacking_keys(self.waiter))

    def _predict_request(self, use: Use, keys: set[str]) -> set[Outcome]:
        """Return the correct outcomes of a use that enters no hold, and so needs `keys` from the store."""
        take = use.take
        holds = self.list_open_holds()
        in_the_way = [hold for hold in holds if hold.excludes(keys, is_reader=take.is_reader)]
        if not in_the_way and not self._is_behind_waiter(keys):
            return {Outcome.GRANTED}
        if take.wait == 0:
            return {Outcome.REFUSED}
        refusal = {Outcome.REFUSED, Outcome.DEADLOCK}
        if self.is_writer_waiting and WRITER_KEY in keys:
            if not in_the_way and self._host is not Host.BLOCKING_TASKS:
                refusal = {Outcome.DEADLOCK}
            in_the_way += [hold for hold in holds if WRITER_KEY in hold.keys]
        verdicts = [self._would_wait_for_itself(use, hold) for hold in in_the_way]
        if True in verdicts:
            self._reached["a caller would wait for itself"] += 1
            return refusal
        return {Outcome.QUEUED, *refusal} if None in verdicts else {Outcome.QUEUED}

    def _would_wait_for_itself(self, use: Use, hold: Hold) -> bool | None:
        """Return whether a wait for `hold` must be refused, or None if it may be."""
        take, first_use = use.take, hold.first_use
        if self._host is Host.BLOCKING_TASKS and take.route.is_direct:
            self._reached["a wait would block the holder's event loop"] += 1
            return True if first_use.take.route.is_direct else None
        if first_use.caller != use.caller:
            return False
        if take.runs_in_own_task:
            return False  # as under `gather`, it waits like any other task
        is_pinned = any(each.pins_its_caller for each in self._list_users(hold))
        if take.wait is None and not is_pinned and first_use.take.runs_in_own_task:
            return None
        if take.wait is None or is_pinned:
            is_on_one_thread = not (
                take.route.changes_thread or first_use.take.route.changes_thread
            )
            return True if is_on_one_thread else None
        self._reached["a finite wait for the caller's own acquire"] += 1
        return False

    def begin(self, use: Use, grant: Any, tokens: dict[str, set[int]]) -> Outcome:
        """Record that `use` has got `grant`. `tokens` has the holders of each key, as the store now shows them."""
        known = {hold.token: hold for hold in self.list_open_holds()}
        granted_keys = {key for key, held in tokens.items() if grant.token in held}
        lenders = self._list_lenders(use)
        if grant.token in known:
            hold = known[grant.token]
        elif lenders and not granted_keys:
            # A borrower gets its transaction's newest token, whose hold may have ended.
            hold = lenders[0]
        else:
            hold = Hold(grant.token, granted_keys, first_use=use)
        use.origin.note_acquire(use.names, is_granted=True)
        use.has_borrowed = bool(lenders)
        use.entered_during_first_use = hold.first_use.is_open
        use.grant, use.holds = grant, list(dict.fromkeys([hold, *lenders]))
        use.is_running, use.is_inside = True, use.take.form.is_block
        use.is_kept = use.take.in_transaction
        return Outcome.GRANTED if hold.first_use is use else Outcome.ENTERED

    # -- releases

    def must_report_end(self, use: Use) -> bool:
        """Return whether the grant of `use` must have stopped claiming to be held.

        A transaction may keep the grant of a use that has lent or borrowed its keys, or has ended under it, until the hold ends.
        """
        if use.grant is None or use.is_open:
            return False
        users = [each for hold in use.holds for each in self._list_users(hold)]
        is_lent = any(each.has_borrowed for each in [use, *users])
        return not (users and (use.was_kept_at_release or is_lent))

    def find_innermost_block(self, use: Use) -> Use:
        """Return the block that must exit first, of the caller whose block `use` is."""
        return [each for each in self.uses if each.caller == use.caller and each.is_inside][-1]

    def find_subject(self, named: Use, origin: Origin) -> Use | None:
        """Return the use that a call with the keys or the lock object of `named` means, or None."""
        running = [each for each in self.uses if each.is_running]
        if named.take.form is Form.KEY:
            keys = set(named.take.keys)
            uses = [it for it in running if it.take.form is Form.KEY and keys <= set(it.take.keys)]
        else:
            uses = [it for it in running if it.lock is named.lock and not it.take.form.is_block]
            if own := [each for each in uses if origin.has_made(each.origin)]:
                return own[-1]
        if uses and origin.is_kept_from(uses[0].origin, named.names):
            self._reached["the guard stops a call"] += 1
            return None
        return uses[0] if uses else None

    def is_in_block_of_object(self, named: Use, actor: str) -> bool:
        """Return whether `release()` by `actor` could end its own block, as it does if the lock object has no open acquire."""
        uses = [each for each in self.uses if each.lock is named.lock]
        if any(each.is_running and not each.take.form.is_block for each in uses):
            return False
        return any(each.is_inside and each.take.actor == actor for each in uses)

    def end(self, use: Use, origin: Origin, *, by_grant: bool, is_transaction_open: bool) -> None:
        if use.is_running and use.take.form is Form.KEY:
            origin.note_release(use.origin, use.take.keys)
        if use.is_running and use.take.in_transaction and is_transaction_open:
            use.is_kept = True
        if use.is_running:
            users = [each for hold in use.holds for each in self._list_users(hold)]
            use.was_kept_at_release = any(each.is_kept for each in users)
        use.is_running = False
        if not by_grant:
            use.is_inside = False

    def commit(self, caller: str) -> None:
        for use in self.uses:
            if use.caller == caller:
                use.is_kept = False
