"""What locks answer: the specification, as steps from state to state over some keys at once.

Nobody holds a key, or one token alone, or some share it; or its work is done. Tokens rise, whatever the keys.

    acquire ok(t)      nobody holds the keys (whoever did may have ended) and their work is not done; t is the next token
    shared ok(t, f)    f = t: likewise, and a phase of the key begins; otherwise f began the phase that goes on
    permit ok(t)       fewer than the limit surely hold it, all of them permits of the same limit
    acquire held(h)    exactly h hold the key (others may have ended); refusals are checked too
    acquire done(t)    t completed the work
    release ok(t)      t holds the keys; afterwards it does not; so if an operator ends it by force
    complete ok(t)     t holds them alone; afterwards the work is done, and not forgotten before its time; keys that it
                       does not name are only released
    ... not_held       t does not hold them
    read               the key is held by exactly the tokens that it tells; by nobody, if it tells none
    unknown            may take effect at any time after its call, or never: see `inference` and `Timeline`
    wait ended         says nothing about the lock; nor does a refusal of several keys, which does not say of which

An answer about several keys is true of all of them at one moment. A hold may also end by itself: hidden, at most once, on all its
keys, and from a moment on that `Timeline` computes. It stays in the state until something shows that it has ended.

Rule: pure. It judges one step; which comes next is for `search` to say.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from typing import TYPE_CHECKING

from holdfast_jepsen.model.expiry import NEVER
from holdfast_jepsen.model.inference import UNTOLD, fence_of, unseen_from

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from holdfast_jepsen.history import Operation
    from holdfast_jepsen.model.expiry import Timeline

Lock = tuple[tuple[int, ...], int, int]
"""One key: (the tokens that hold it, rising; how: 0 alone, the fence of a shared phase, or minus the limit; the token that
completed its work, or 0)."""
State = tuple[tuple[Lock, ...], int]
"""(the lock of each key, in the order of `Model.keys`; the highest token so far)."""

FREE: Lock = ((), 0, 0)


@dataclass(frozen=True, slots=True)
class Claim:
    """An operation, and what its answer says of the keys of a model. It returned: what has no answer claims nothing."""

    operation: Operation
    called: int
    returned: int
    places: tuple[int, ...]
    """Where its keys stand in the state."""
    fences: tuple[int, ...]
    """For each of them; 0: none."""
    shows: tuple[int, ...]
    """The tokens that it finds holding its keys."""


class Model:
    """Of `keys`. `operations`: all that ask for any of them, and `inferences` from these; what they ask of other keys is not looked
    at."""

    def __init__(
        self,
        keys: tuple[str, ...],
        operations: Sequence[Operation],
        inferences: Sequence[Operation],
        timeline: Timeline,
    ) -> None:
        self.keys = keys
        self.begin: State = (FREE,) * len(keys), 0
        self._timeline = timeline
        self._unseen_from = [unseen_from(key, operations, inferences) for key in keys]
        places = {key: place for place, key in enumerate(keys)}
        told = [each for each in operations if not _says_nothing(each)]
        self.claims = [
            _claim(each, places)
            for each in [*told, *inferences]
            if not places.keys().isdisjoint(each.keys)
        ]
        grants = [each for each in self.claims if _is_grant(each.operation)]
        self._places = {each.operation.token: each.places for each in grants}
        """Of each hold."""
        self.tokens = sorted(each.operation.token for each in grants)
        self._next = dict(pairwise((0, *self.tokens)))

    def step(
        self, state: State, claim: Claim, frontier: int, shown: Mapping[int, int]
    ) -> State | None:
        """The state after it; None: locks would not have answered so. `frontier`: the first return of all that is not placed
        yet, so that it is not later than that now. `shown`: for each token, how many of them find it holding its keys."""
        operation = claim.operation
        if operation.kind == "read":
            return self._seen_held(state, claim, frontier)
        if operation.kind != "acquire":
            return self._ended(state, claim, frontier)
        if operation.result == "held":
            return self._seen_held(state, claim, frontier)
        if operation.result == "done":
            return state if state[0][claim.places[0]][2] == operation.done else None
        return self._granted(state, claim, frontier, shown)

    def _ended(self, state: State, claim: Claim, frontier: int) -> State | None:
        locks, highest = state
        operation, token = claim.operation, claim.operation.token
        holds = [token in locks[place][0] for place in claim.places]
        if operation.result == "ok":
            if not all(holds):
                return None
        elif not any(holds):
            return state
        elif self._ends_from(token) > frontier:
            return None
        if operation.kind in ("release", "force") or operation.result != "ok":
            return self._without(locks, (token,)), highest
        after = list(locks)
        for place in claim.places:
            holders, how, _ = after[place]
            if holders != (token,) or how != 0:
                return None
            after[place] = FREE if self.keys[place] in operation.freed else ((), 0, token)
        return tuple(after), highest

    def _seen_held(self, state: State, claim: Claim, frontier: int) -> State | None:
        locks, highest = state
        holders = locks[claim.places[0]][0]
        if holders == claim.shows:
            return state
        if not set(claim.shows) <= set(holders):
            return None
        gone = set(holders) - set(claim.shows)
        if any(self._ends_from(each) > frontier for each in gone):
            return None
        return self._without(locks, gone), highest

    def _granted(
        self, state: State, claim: Claim, frontier: int, shown: Mapping[int, int]
    ) -> State | None:
        locks, highest = state
        operation, token = claim.operation, claim.operation.token
        if self._next.get(highest) != token:
            return None
        gone: set[int] = set()
        for place, fence in zip(claim.places, claim.fences, strict=True):
            holders, how, done = locks[place]
            if done and self._timeline.done.get(done, 0) > frontier:
                return None
            if holders and not _joins(operation, how, fence):
                if any(self._lasts(each, frontier, shown) for each in holders):
                    return None
                gone.update(holders)
        after = list(self._without(locks, gone) if gone else locks)
        for place, fence in zip(claim.places, claim.fences, strict=True):
            holders, how, _ = after[place]
            if operation.limit:
                lasting = sum(self._lasts(each, frontier, shown) for each in holders)
                if lasting >= operation.limit:
                    return None
                after[place] = (*holders, token), -operation.limit, 0
            elif _joins(operation, how, fence) and (
                # An unknown shared acquire that nobody saw may have joined, and held on when all others had gone.
                holders or self._unseen_from[place] <= frontier
            ):
                if fence not in (how, UNTOLD):
                    return None
                after[place] = (*holders, token), how, 0
            elif fence in (0, token, UNTOLD):
                after[place] = (token,), token if fence else 0, 0
            else:
                return None
        return tuple(after), token

    def _without(self, locks: Sequence[Lock], tokens: Iterable[int]) -> tuple[Lock, ...]:
        """These holds have ended, on all their keys."""
        after = list(locks)
        for token in tokens:
            for place in self._places[token]:
                holders, how, done = after[place]
                left = tuple([each for each in holders if each != token])
                # A shared phase may go on without anybody whom we know: see `_granted`.
                after[place] = left, how if left or how > 0 else 0, done
        return tuple(after)

    def _lasts(self, token: int, frontier: int, shown: Mapping[int, int]) -> bool:
        """It cannot have ended yet, or something that is not yet placed shows it alive."""
        return shown.get(token, 0) > 0 or self._ends_from(token) > frontier

    def _ends_from(self, token: int) -> int:
        return self._timeline.by_token.get(token, 0)


def _joins(operation: Operation, how: int, fence: int) -> bool:
    """Whether this grant is one beside those who hold the key already, if anybody does."""
    if operation.limit:
        return how == -operation.limit
    # Of one that nobody joined it is not told whether it began a phase: it may as well have joined the one before.
    return operation.shared and how > 0 and fence != operation.token


def _claim(operation: Operation, places: Mapping[str, int]) -> Claim:
    mine = [key for key in operation.keys if key in places]
    looks = operation.kind in ("acquire", "read")
    """Else it ends a hold, which it found or not."""
    if looks:
        shows = tuple(sorted(each.token for each in operation.holders))
    else:
        shows = (operation.token,) if operation.result == "ok" else ()
    return Claim(
        operation,
        operation.called,
        NEVER if operation.returned is None else operation.returned,
        tuple([places[key] for key in mine]),
        tuple([fence_of(key, operation) for key in mine]),
        shows,
    )


def _is_grant(operation: Operation) -> bool:
    return operation.kind == "acquire" and operation.result == "ok"


def _says_nothing(operation: Operation) -> bool:
    """An unknown release is in the timeline; for an unknown acquire see `inference`."""
    if operation.kind == "read":
        return False
    if operation.result in ("held", "done"):
        return len(operation.keys) > 1 or not (operation.holders or operation.done)
    return operation.result in ("unknown", "pending", "refused")
