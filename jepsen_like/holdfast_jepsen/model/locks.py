"""The sequential specification of locks for the linearizability checker, as a step function over a group of keys.

A key is free, held exclusively by one token, shared by several, or marked as done. Tokens increase across all keys.

    acquire ok(t)      the keys are free (earlier holds may have expired) and not done; t is the next token
    shared ok(t, f)    if f = t, as for acquire, and a shared phase begins; otherwise f opened the current phase
    permit ok(t)       fewer than `limit` tokens certainly hold the key, all of them permits with the same limit
    acquire held(h)    exactly the tokens h hold the key (others may have expired); refusals are checked too
    acquire done(t)    t completed the key's work
    release ok(t)      t holds the keys before and not after; the same applies to a forced release
    complete ok(t)     t holds the keys exclusively; afterwards they are done for the retention time, except that keys which
                       the request does not list are only released. An acquire that `reopens` the key ends that time
    ... not_held       t does not hold the keys
    read               exactly the reported tokens hold the key; it is free if there are none
    unknown            may take effect at any time after its call, or never: see `inference` and `ExpiryBounds`
    wait timeout       constrains nothing; nor does the refusal of a multi-key acquire, which does not name the key

A response about several keys is true of all of them at one instant. A hold may also expire unobserved: at most once, on all its
keys, and no earlier than `ExpiryBounds` allows. It stays in the state until a response shows that it has ended.

The module is pure and checks one step at a time. `checker.search` chooses the order.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from typing import TYPE_CHECKING

from holdfast_jepsen.model.expiry import NEVER
from holdfast_jepsen.model.inference import UNKNOWN_FENCE, earliest_unobserved_reader, fence_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from holdfast_jepsen.history import Operation
    from holdfast_jepsen.model.expiry import ExpiryBounds

Lock = tuple[tuple[int, ...], int, int]
"""The state of one key, as (holder tokens in ascending order, mode, token that completed the key's work or 0).

The mode is 0 for an exclusive hold, the fencing token for a shared phase, and the negated limit for a semaphore.
"""
State = tuple[tuple[Lock, ...], int]
"""The model state, as (the lock of each key in the order of `LockModel.keys`, the highest token granted so far)."""

FREE: Lock = ((), 0, 0)


@dataclass(frozen=True, slots=True)
class Claim:
    """A finished operation, prepared for the linearization search: its times, its keys and the holders that it observed."""

    operation: Operation
    called: int
    returned: int
    key_indexes: tuple[int, ...]
    """The index of each of the operation's keys in the model state."""
    fences: tuple[int, ...]
    """The reported fencing token for each key in `key_indexes`, or 0 if there is none."""
    observed_tokens: tuple[int, ...]
    """The tokens that, according to the response, held the operation's keys."""


class LockModel:
    """The sequential specification of the locks on a group of keys, together with the operations to linearize against it.

    `operations` are the recorded operations on any of `keys`. `inferences` are those whose response was lost but whose effect was
    observed. Effects on keys outside the group are ignored.
    """

    def __init__(
        self,
        keys: tuple[str, ...],
        operations: Sequence[Operation],
        inferences: Sequence[Operation],
        timeline: ExpiryBounds,
    ) -> None:
        self.keys = keys
        self.initial_state: State = (FREE,) * len(keys), 0
        self._timeline = timeline
        self._unseen_from = [
            earliest_unobserved_reader(key, operations, inferences) for key in keys
        ]
        places = {key: place for place, key in enumerate(keys)}
        informative = [each for each in operations if not _is_uninformative(each)]
        self.claims = [
            _build_claim(each, places)
            for each in [*informative, *inferences]
            if not places.keys().isdisjoint(each.keys)
        ]
        grants = [each for each in self.claims if _is_grant(each.operation)]
        self._key_indexes = {each.operation.token: each.key_indexes for each in grants}
        """The state indexes of the keys that each token holds."""
        self.tokens = sorted(each.operation.token for each in grants)
        self._next = dict(pairwise((0, *self.tokens)))

    def step(
        self, state: State, claim: Claim, frontier: int, shown: Mapping[int, int]
    ) -> State | None:
        """Apply one operation to a state, and return the next state, or None if a correct lock could not have given its response.

        Args:
            state: The state before the operation.
            claim: The operation to linearize next, with its response.
            frontier: The earliest return time of all operations not yet linearized, which is an upper bound on the current time.
            shown: For each token, the number of operations not yet linearized that observe it as a holder.
        """
        operation = claim.operation
        if operation.kind == "read":
            return self._step_observation(state, claim, frontier)
        if operation.kind != "acquire":
            return self._step_end(state, claim, frontier)
        if operation.result == "held":
            return self._step_observation(state, claim, frontier)
        if operation.result == "done":
            return state if state[0][claim.key_indexes[0]][2] == operation.done else None
        return self._step_grant(state, claim, frontier, shown)

    def _step_end(self, state: State, claim: Claim, frontier: int) -> State | None:
        locks, highest = state
        operation, token = claim.operation, claim.operation.token
        holds = [token in locks[place][0] for place in claim.key_indexes]
        if operation.result == "ok":
            if not all(holds):
                return None
        elif not any(holds):
            return state
        elif self._earliest_end(token) > frontier:
            return None
        if operation.kind in ("release", "force") or operation.result != "ok":
            return self._remove_holds(locks, (token,)), highest
        after = list(locks)
        for place in claim.key_indexes:
            holders, mode, _ = after[place]
            if holders != (token,) or mode != 0:
                return None
            after[place] = FREE if self.keys[place] in operation.freed else ((), 0, token)
        return tuple(after), highest

    def _step_observation(self, state: State, claim: Claim, frontier: int) -> State | None:
        locks, highest = state
        holders = locks[claim.key_indexes[0]][0]
        if holders == claim.observed_tokens:
            return state
        if not set(claim.observed_tokens) <= set(holders):
            return None
        gone = set(holders) - set(claim.observed_tokens)
        if any(self._earliest_end(each) > frontier for each in gone):
            return None
        return self._remove_holds(locks, gone), highest

    def _step_grant(
        self, state: State, claim: Claim, frontier: int, shown: Mapping[int, int]
    ) -> State | None:
        locks, highest = state
        operation, token = claim.operation, claim.operation.token
        if self._next.get(highest) != token:
            return None
        gone: set[int] = set()
        for place, fence in zip(claim.key_indexes, claim.fences, strict=True):
            holders, mode, done = locks[place]
            if done and self._timeline.done.get(done, 0) > frontier:
                return None
            if holders and not _joins_holders(operation, mode, fence):
                if any(self._is_certainly_held(each, frontier, shown) for each in holders):
                    return None
                gone.update(holders)
        after = list(self._remove_holds(locks, gone) if gone else locks)
        for place, fence in zip(claim.key_indexes, claim.fences, strict=True):
            holders, mode, _ = after[place]
            if operation.limit:
                lasting = sum(self._is_certainly_held(each, frontier, shown) for each in holders)
                if lasting >= operation.limit:
                    return None
                after[place] = (*holders, token), -operation.limit, 0
            elif _joins_holders(operation, mode, fence) and (
                # An unobserved reader may have joined the phase and outlasted all known holders.
                holders or self._unseen_from[place] <= frontier
            ):
                if fence not in (mode, UNKNOWN_FENCE):
                    return None
                after[place] = (*holders, token), mode, 0
            elif fence in (0, token, UNKNOWN_FENCE):
                after[place] = (token,), token if fence else 0, 0
            else:
                return None
        return tuple(after), token

    def _remove_holds(self, locks: Sequence[Lock], tokens: Iterable[int]) -> tuple[Lock, ...]:
        """Return the locks with the holds of `tokens` removed from all their keys."""
        after = list(locks)
        for token in tokens:
            for place in self._key_indexes[token]:
                holders, mode, done = after[place]
                left = tuple([each for each in holders if each != token])
                # A shared phase may continue without any known holder: see `_step_grant`.
                after[place] = left, mode if left or mode > 0 else 0, done
        return tuple(after)

    def _is_certainly_held(self, token: int, frontier: int, shown: Mapping[int, int]) -> bool:
        """Return whether a hold must still exist: it cannot have expired yet, or an operation not yet linearized observes it."""
        return shown.get(token, 0) > 0 or self._earliest_end(token) > frontier

    def _earliest_end(self, token: int) -> int:
        return self._timeline.by_token.get(token, 0)


def _joins_holders(operation: Operation, mode: int, fence: int) -> bool:
    """Return whether a grant shares the key with its current holders, as another semaphore permit or another reader."""
    if operation.limit:
        return mode == -operation.limit
    # An inferred grant with an unknown fence need not have opened a phase, so it counts as joining the current one.
    return operation.shared and mode > 0 and fence != operation.token


def _build_claim(operation: Operation, places: Mapping[str, int]) -> Claim:
    keys = [key for key in operation.keys if key in places]
    reports_holders = operation.kind in ("acquire", "read")
    if reports_holders:
        shows = tuple(sorted(each.token for each in operation.holders))
    else:
        shows = (operation.token,) if operation.result == "ok" else ()
    return Claim(
        operation,
        operation.called,
        NEVER if operation.returned is None else operation.returned,
        tuple([places[key] for key in keys]),
        tuple([fence_of(key, operation) for key in keys]),
        shows,
    )


def _is_grant(operation: Operation) -> bool:
    return operation.kind == "acquire" and operation.result == "ok"


def _is_uninformative(operation: Operation) -> bool:
    """Return whether an operation's response places no constraint on the lock state, so that the search can skip it.

    This includes unknown outcomes, whose possible effects are handled elsewhere: releases in `ExpiryBounds`, and acquires in the
    `inference` module.
    """
    if operation.kind == "read":
        return False
    if operation.result in ("held", "done"):
        return len(operation.keys) > 1 or not (operation.holders or operation.done)
    return operation.result in ("unknown", "pending", "refused")
