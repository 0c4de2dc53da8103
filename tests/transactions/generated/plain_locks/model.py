"""The model: which keys a worker must hold, which it may hold, and what the balances are. It touches no lock and no database.

Each change adds another power of two, so a balance shows exactly which changes it contains.

A worker *must* hold the keys of its running uses, and of those under which it made a change that can still commit. It *may* also
hold those under which its open transaction wrote anything, even in a savepoint that it has rolled back since.
"""

from __future__ import annotations

import itertools
from dataclasses import dataclass
from typing import NamedTuple

from .programs import ACCOUNTS, HANDLE_FORMS, Locked


@dataclass(eq=False)
class Use:
    """One run of a `Locked`."""

    lock: Locked
    covered: set[str]
    """Its keys, and the other keys of the holds from which it may have borrowed."""
    is_lost: bool = False
    is_suspect: bool = False
    """Whether it is lost, or may share the fate of a lost hold. Nothing is then required of its keys."""


class Change(NamedTuple):
    account: str
    amount: int
    uses: tuple[Use, ...]


class Ledger:
    """The committed changes of all workers."""

    def __init__(self):
        self.amounts = (1 << each for each in itertools.count())
        self._balances = dict.fromkeys(ACCOUNTS, 0)
        self._unprotected = 0

    def commit(self, changes):
        for each in changes:
            self._balances[each.account] += each.amount

    def excuse(self, changes):
        """Allow the next holder to overwrite `changes`, because Django has stored them after a loss, and has reported that."""
        self._unprotected |= sum(each.amount for each in changes)

    def excuse_account(self, account):
        """Allow that the earlier changes of `account` are overwritten, by a write under autocommit in a lost lock's block."""
        self._unprotected |= self._balances[account]

    def is_right(self, account, balance, uncommitted=()):
        own = sum(each.amount for each in uncommitted if each.account == account)
        return balance | self._unprotected == (self._balances[account] + own) | self._unprotected


class WorkerModel:
    """The running uses and the open transaction of one worker."""

    def __init__(self):
        self.running = []
        self.changes = []
        """The changes that a commit would store."""
        self.written_rows = set()
        self._may_keep = set()
        self._met = set()

    def begin_use(self, lock):
        lenders = [each for each in self._list_possible_uses() if each.covered & set(lock.keys)]
        use = Use(lock, set(lock.keys).union(*(each.covered for each in lenders)))
        use.is_suspect = any(each.is_suspect for each in lenders)
        self.running.append(use)
        return use

    def end_use(self):
        self.running.pop()

    def note_read(self):
        self._met.update(each for each in self.running if not each.is_lost)

    def note_possible_write(self):
        self._may_keep.update(self.running)

    def note_change(self, account, amount):
        self.note_possible_write()
        self.written_rows.add(account)
        self.changes.append(Change(account, amount, tuple(self.running)))

    def roll_back_to(self, count):
        del self.changes[count:]

    def end_transaction(self):
        self.changes, self.written_rows, self._may_keep, self._met = [], set(), set(), set()

    def lose(self, keys):
        for each in self._list_possible_uses():
            each.is_lost |= not keys.isdisjoint(each.lock.keys)
        # A use that has borrowed a lost key may give up its other keys, also those that it has lent.
        for each in self._list_possible_uses():
            each.is_suspect |= not keys.isdisjoint(each.covered)

    def _list_possible_uses(self):
        return [*self.running, *self._may_keep]

    def list_kept_uses(self):
        return [use for each in self.changes for use in each.uses if use not in self.running]

    def find_required_keys(self):
        """Return each key that the worker must hold, and whether exclusively."""
        uses = [each for each in (*self.running, *self.list_kept_uses()) if not each.is_suspect]
        exclusive = {key for each in uses if not each.lock.is_reader for key in each.lock.keys}
        return {key: key in exclusive for each in uses for key in each.lock.keys}

    def find_allowed_keys(self):
        return set().union(*(each.covered for each in self._list_possible_uses()))

    def find_lock(self, account):
        """Return the innermost running use that has the key of `account`, or None."""
        return next((each for each in reversed(self.running) if account in each.lock.keys), None)

    def may_read_already(self, keys):
        """Return whether the worker may hold one of `keys` as a reader."""
        return any(
            each.lock.is_reader and each.covered & set(keys) for each in self._list_possible_uses()
        )

    @property
    def is_doomed(self):
        """Whether the transaction has a change that was made under a lost lock."""
        return any(use.is_lost for each in self.changes for use in each.uses)

    @property
    def may_notice_loss(self):
        return any(each.is_suspect for each in self._list_possible_uses())

    @property
    def has_uncovered_handle(self):
        """Whether a handle was lost before the transaction met it. Its caller must then stop by itself."""
        handles = [each for each in self.running if each.lock.form in HANDLE_FORMS]
        return any(each.is_suspect and each not in self._met for each in handles)
