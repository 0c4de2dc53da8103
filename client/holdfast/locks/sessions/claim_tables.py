"""The tables that enforce the rule of `claims.py`: one for each client, and one for each lock object that is acquired."""

from __future__ import annotations

import itertools
import weakref
from typing import TYPE_CHECKING, override

from holdfast.locks.sessions.claims import Claim, ClaimTable

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from holdfast.locks.sessions.callers import Caller, Origin

type _Use = weakref.ref[object]
"""A weak reference to the `LockEntry` of a claim."""
type _UsesByCaller = weakref.WeakKeyDictionary[Caller, dict[_Use, int]]


class KeyClaims(ClaimTable):
    """The unreleased `acquire_lock` calls of one client in one process. Each occupies all its keys."""

    release_name = "release_lock"

    def __init__(self) -> None:
        super().__init__()
        self._by_key: dict[str, Claim] = {}
        self._keys_to_free: dict[Claim, Iterator[str]] = {}

    def find(self, key: str) -> Claim | None:
        """Return the claim that occupies `key`, or None."""
        claim = self._by_key.get(key)
        return claim if claim in self._keys_to_free else None

    @override
    def add(self, claim: Claim) -> Claim | None:
        for key in claim.keys:
            if (occupant := self._by_key.setdefault(key, claim)) is not claim:
                return occupant
        self._keys_to_free[claim] = iter(claim.keys)
        return None

    @override
    def has(self, claim: Claim) -> bool:
        return self._by_key.get(claim.keys[0]) is claim

    @override
    def find_lost_obstacle(self, claim: Claim) -> Claim | None:
        for key in claim.keys:
            if (occupant := self._by_key.get(key)) is not None and occupant.is_lost:
                return occupant
        return None

    @override
    def note_release(self, claim: Claim, callers: Iterable[Caller]) -> None:
        for caller in callers:
            caller.note_release(self.scope, claim.keys)

    @override
    def remove(self, claim: Claim) -> None:
        """Free the keys of `claim`.

        Two threads may release one claim, and the slower one must not free a key that a later claim has taken meanwhile. So they
        share an iterator, which `map` empties in one step. Only its own caller sees a claim that has not got all its keys.
        """
        keys: Iterable[str] | None = self._keys_to_free.get(claim)
        if keys is None:
            keys = [key for key in claim.keys if self._by_key.get(key) is claim]
        list(map(self._by_key.pop, keys))
        self._keys_to_free.pop(claim, None)
        super().remove(claim)


class ObjectClaims(ClaimTable):
    """The unreleased `acquire()` calls of one lock object in one process, oldest first.

    Those of an exclusive lock all use one hold: a reentrant call may enter the live lock. Readers and permits exclude nobody.
    """

    release_name = "release() of that lock object"

    def __init__(self, *, is_exclusive: bool) -> None:
        super().__init__()
        self._is_exclusive = is_exclusive
        self._open: dict[Claim, None] = {}
        if not is_exclusive:  # an exclusive object has too few uses to need an index
            self._uses: _UsesByCaller = weakref.WeakKeyDictionary()
            """Each caller's uses, with their numbers. A completed one stays, because its `release()` may still come."""
            self._numbers = itertools.count()

    def list_own_uses(self, origin: Origin) -> list[_Use]:
        """Return the uses of a shared object that the callers of `origin` have acquired, oldest first. Some may have ended."""
        groups = [uses for each in origin.own + origin.earlier if (uses := self._uses.get(each))]
        if len(groups) == 1:
            return list(groups[0])
        numbers: dict[_Use, int] = {}
        for uses in groups:
            numbers.update(uses)
        return sorted(numbers, key=numbers.__getitem__)

    def list_for_release(self) -> list[Claim]:
        """Return the claims in the order in which a caller without one of its own ends them: the lost ones, and then all."""
        return [*self._lost, *self._open]

    @override
    def add(self, claim: Claim) -> Claim | None:
        self._open[claim] = None
        if not self._is_exclusive:
            entry, number = claim.find_entry(), next(self._numbers)
            for caller in claim.acquirers:
                uses = self._uses.get(caller) or self._uses.setdefault(caller, {})
                uses[weakref.ref(entry, uses.pop)] = number
        oldest = self._find_oldest()
        return None if oldest is None or oldest.token == claim.token else oldest

    @override
    def has(self, claim: Claim) -> bool:
        return claim in self._open

    @override
    def find_lost_obstacle(self, claim: Claim) -> Claim | None:
        oldest = self._find_oldest()
        return oldest if oldest is not None and oldest.is_lost else None

    def _find_oldest(self) -> Claim | None:
        """Return the oldest claim if it can be in another's way."""
        claims = list(self._open) if self._is_exclusive else []
        return claims[0] if claims else None

    @override
    def note_release(self, claim: Claim, callers: Iterable[Caller]) -> None:
        """Do nothing: as with `threading.Lock`, a caller that has released the object may release another caller's use."""

    @override
    def remove(self, claim: Claim) -> None:
        self._open.pop(claim, None)
        super().remove(claim)
