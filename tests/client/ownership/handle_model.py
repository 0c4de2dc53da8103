"""The model of `handle_programs.py`: who holds what, what an acquire may do, and which releases name one use beyond doubt.

It is written from the manual, and knows nothing of the client's bookkeeping. Of the store it learns only the tokens.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from .actors import Carrier, Host
from .handle_programs import WRITER_KEY, Form, Take
from .properties import Exemption

if TYPE_CHECKING:
    from collections import Counter

    from .actors import Route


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
        self._counted_grants: list[object] = []
        """The shared grants that were passed to `release_lock`, which leaves open which of their uses has ended."""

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

    def _exempt(self, exemption: Exemption) -> None:
        self._reached[exemption] += 1

    # -- acquires

    def _list_lenders(self, use: Use) -> list[Hold]:
        """Return the holds of the caller's transaction whose keys a new use borrows."""
        lenders = []
        for hold in self._list_own_holds(use):
            if hold.is_shared and not use.take.is_reader:
                continue
            users = self._list_users(hold)
            if use.take.in_transaction:
                lends = any(each.take.in_transaction for each in users)
            else:
                lends = not any(each.is_running for each in users)
            if lends:
                lenders.append(hold)
        return lenders

    def list_lacking_keys(self, use: Use) -> set[str]:
        """Return the keys of a new use that its caller's transaction does not lend to it."""
        return set(use.take.keys).difference(*(hold.keys for hold in self._list_lenders(use)))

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
            self._exempt(Exemption.ACQUIRE_IN_OWN_TASK)
        if not take.is_reader or not self._is_behind_waiter(keys):
            return False
        if self._admits_readers(hold) or self._is_counted(hold.first_use):
            return True
        if any(each.take.in_transaction or each.has_borrowed for each in self._list_users(hold)):
            self._exempt(Exemption.TRANSACTION_PASSES_WRITER)
            return True
        self._reached["a hold no longer admits its caller's readers"] += 1
        return False

    def _must_enter(self, use: Use, hold: Hold) -> bool:
        take = use.take
        if not self._is_recognized(use, hold):
            return False
        if take.is_reentrant and not take.runs_in_own_task:
            if self.is_writer_waiting and not self._admits_readers(hold):
                self._exempt(Exemption.REENTRY_PASSES_WRITER)
            self._reached[f"a re-entry, {take.route.carrier.value}"] += 1
            return True
        if self._is_counted(hold.first_use) or not self._admits_readers(hold):
            return False
        self._reached[f"a nested reader passes a waiter, {take.route.carrier.value}"] += 1
        if not hold.first_use.is_open:
            self._reached["a block admits a reader after the first use"] += 1
        return True

    def _is_recognized(self, use: Use, hold: Hold) -> bool:
        """Return whether the client must know that `hold` is the caller's own."""
        routes = [use.take.route, hold.first_use.take.route]
        if not any(route.changes_thread for route in routes):
            return True
        if use.take.is_reentrant and all(each.carrier is Carrier.SYNC_TO_ASYNC for each in routes):
            return True
        self._exempt(Exemption.ACQUIRE_ON_OTHER_THREAD)
        return False

    def _admits_readers(self, hold: Hold) -> bool:
        return hold.first_use.is_open or any(
            use.entered_during_first_use and use.take.form.is_block and use.is_running
            for use in self._list_users(hold)
        )

    def _is_counted(self, use: Use) -> bool:
        return any(use.grant is grant for grant in self._counted_grants)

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
            self._exempt(Exemption.ACQUIRE_IN_OWN_TASK)
            return False
        is_pinned = any(each.pins_its_caller for each in self._list_users(hold))
        if take.wait is None and not is_pinned and first_use.take.runs_in_own_task:
            self._exempt(Exemption.LOCK_FROM_OWN_TASK)
            return None
        if take.wait is None or is_pinned:
            is_recognized = not (take.route.changes_thread or first_use.take.route.changes_thread)
            return True if is_recognized else None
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
            hold = lenders[
                0
            ]  # a borrower gets its transaction's newest token, whose hold may have ended
        else:
            hold = Hold(grant.token, granted_keys, first_use=use)
        use.has_borrowed = bool(lenders)
        use.entered_during_first_use = hold.first_use.is_open
        use.grant, use.holds = grant, list(dict.fromkeys([hold, *lenders]))
        use.is_running, use.is_inside = True, use.take.form.is_block
        use.is_kept = use.take.in_transaction
        return Outcome.GRANTED if hold.first_use is use else Outcome.ENTERED

    # -- releases

    def list_grant_sharers(self, use: Use) -> list[Use]:
        """Return the other uses that may share the grant of `use`, and do."""
        uses = [each for each in self.uses if use.grant is not None and each.grant is use.grant]
        if not any(each.take.is_reentrant or each.has_borrowed for each in uses[1:]):
            return []
        return [each for each in uses if each is not use]

    def must_report_end(self, use: Use) -> bool:
        """Return whether the grant of `use` must have stopped claiming to be held."""
        if use.grant is None or use.is_open:
            return False
        if any(each.is_open for each in self.list_grant_sharers(use)):
            return False
        users = [each for hold in use.holds for each in self._list_users(hold)]
        sharers = [use, *self.list_grant_sharers(use)]
        is_lent = any(each.has_borrowed for each in [*sharers, *users])
        was_kept = any(each.was_kept_at_release for each in sharers)
        if users and (was_kept or is_lent):
            self._exempt(Exemption.KEPT_GRANT)
            return False
        return True

    def could_wait_for_ever(self, take: Take) -> bool:
        """Return whether a new use might wait for blocks of its own actor that no other actor can end by their grant."""
        blocks = [each for each in self.uses if each.is_inside and each.take.actor == take.actor]
        return not take.route.is_direct and any(map(self.list_grant_sharers, blocks))

    def find_innermost(self, use: Use) -> Use:
        """Return the use that the own handle of `use` ends first: an inner block, or a newer acquire on the same lock object."""
        own = [each for each in self.uses if each.caller == use.caller and each.is_unfinished]
        for later in reversed(own[own.index(use) + 1 :]):
            if use.is_inside and later.is_inside:
                return self.find_innermost(later)
            if use.take.on_shared_object and later.lock is use.lock:
                self._exempt(Exemption.NEWEST_ACQUIRE)
                return self.find_innermost(later)
        return use

    def may_release_by_grant(self, use: Use) -> bool:
        if use.grant is None:
            return False
        sharers = [each for each in self.list_grant_sharers(use) if each.is_open]
        is_interchangeable = use.is_running and not use.take.form.is_block
        if any(each.take.in_transaction != use.take.in_transaction for each in sharers):
            is_interchangeable = False
        if sharers and not is_interchangeable:
            self._exempt(Exemption.SHARED_GRANT)
            return False
        return True

    def may_release_by_own_handle(self, use: Use, actor: str, caller: str, route: Route) -> bool:
        """Return whether the block, lock object or key of `use` means that use, or if that has ended, means no use at all."""
        is_owner = caller == use.caller and not route.is_wrapped and not use.take.route.is_wrapped
        if use.take.form.is_block:
            return use.is_inside and is_owner
        if self._is_counted(use) and not use.is_running:
            self._exempt(Exemption.SHARED_GRANT)
            return False
        if use.take.form is Form.KEY:
            return self._may_release_by_key(use, actor, is_owner=is_owner)
        if use.take.on_shared_object:
            return self._may_release_shared_object(use, is_owner=is_owner)
        return True

    def _may_release_by_key(self, use: Use, actor: str, *, is_owner: bool) -> bool:
        other_calls = [
            each
            for each in self.uses
            if each is not use
            and each.take.form is Form.KEY
            and each.take.actor == actor
            and set(each.take.keys) & set(use.take.keys)
        ]
        if not use.is_running:
            return is_owner and not self.has_key_lock_on_actor(use)
        if other_calls and not is_owner:
            self._exempt(Exemption.KEY_AFTER_OTHER_CALL)
            return False
        return True

    def has_key_lock_on_actor(self, use: Use) -> bool:
        """Return whether a call by the key of an ended or refused use means a newer lock, which the same actor has acquired."""
        for each in self.uses:
            may_be_open = each.is_running or self._may_be_counted_as_open(each)
            is_key_lock = may_be_open and each.take.form is Form.KEY
            is_same_key = bool(set(each.take.keys) & set(use.take.keys))
            if is_key_lock and is_same_key and each.take.actor == use.take.actor:
                if each.caller != use.caller and self._host is Host.THREADS:
                    self._exempt(Exemption.JOBS_OF_ONE_THREAD)
                return True
        return False

    def _may_release_shared_object(self, use: Use, *, is_owner: bool) -> bool:
        others = [each for each in self.uses if each is not use and each.lock is use.lock]
        unfinished = [each for each in others if each.is_unfinished or each is self.waiter]
        if use.is_running and is_owner:
            own = [each for each in unfinished if each.caller == use.caller]
            if own and any(each.take.route.changes_thread for each in [use, *own]):
                self._exempt(Exemption.ANY_OWN_ACQUIRE)
                return False
            return not any(each.take.route.is_wrapped for each in unfinished)
        # After a release of a shared grant, the client may count any of its uses as the open one.
        unfinished += [each for each in others if self._may_be_counted_as_open(each)]
        if use.is_running:
            return not unfinished and all(each.grant is not None for each in others)
        if not unfinished:
            return True
        actors_uses = [each for each in self.uses if each.take.actor == use.take.actor]
        is_newest = use is [each for each in actors_uses if each.lock is use.lock][-1]
        if use.grant is None and use.take.form is Form.ACQUIRE and is_owner and is_newest:
            return not any(each in actors_uses for each in unfinished)
        self._exempt(Exemption.OBJECT_WITHOUT_OWN_ACQUIRE)
        return False

    def _may_be_counted_as_open(self, use: Use) -> bool:
        return self._is_counted(use) and any(each.is_open for each in self.list_grant_sharers(use))

    def end(self, use: Use, *, by_grant: bool, is_transaction_open: bool) -> None:
        if by_grant and any(each.is_open for each in self.list_grant_sharers(use)):
            self._counted_grants.append(use.grant)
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
