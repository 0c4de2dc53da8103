"""A brute-force linearizability checker that tries every order of a small history's operations.

It shares no code with the real checker, so that it does not repeat that checker's errors. A hold ends without a
release at most once, on all its keys. The earliest time for that is the end of its session's last acknowledged lease
(99 % of the TTL, counted from the request), or the time of a request to end the hold whose outcome is unknown.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Literal

from holdfast_jepsen.history import History, ObservedHolder, Operation

LATER = 10**18
"""Than everything in these histories: when what need not happen has happened at the latest."""

Way = Literal["alone", "shared", "permits"]


@dataclass(frozen=True)
class Held:
    """The state of one key: its holders, lock mode, shared fence, permit limit, and the token of completed work."""

    holders: frozenset[int] = frozenset()
    way: Way = "alone"
    fence: int = 0
    limit: int = 0
    done: int = 0
    highest: int = 0

    def without(self, token: int) -> Held:
        return replace(self, holders=self.holders - {token})


Locks = Mapping[str, Held]
"""By key."""


@dataclass(frozen=True)
class Item:
    """An event that takes effect within a time interval: an operation, the end of a hold, or the expiry of a result."""

    called: int
    returned: int
    operation: Operation | None = None
    ends: int = 0
    forgets: tuple[str, int] = ("", 0)


def brute_force(history: History) -> bool:
    """Return whether any order of the operations explains the responses in the history."""
    told = [each for each in history.operations if each.keys and each.result != "refused"]
    done = {each.done for each in told if each.result == "done"}
    items, tokens = [], set()
    for each in told:
        is_unknown = each.result == "unknown"
        if each.kind == "release" and is_unknown:
            continue  # `may_end` knows it
        if each.kind == "complete" and (not is_unknown or each.token in done):
            until = each.called + each.ttl_ns * 99 // 100
            items += [Item(until, LATER, forgets=(key, each.token)) for key in each.keys]
        if each.kind == "complete" and is_unknown and each.token not in done:
            continue
        if each.result == "held" and not each.holders:
            continue  # it does not say who
        items.append(Item(each.called, each.returned or LATER, each))
        tokens |= {each.token, *each.fences, *(seen.token for seen in each.holders)} - {0}
        if each.kind == "acquire" and is_unknown:
            items.append(Item(each.called, LATER, ends=_phantom(each)))
    items += [Item(may_end(history, token), LATER, ends=token) for token in sorted(tokens)]
    return _Orders(history).explain(items, dict.fromkeys(history.keys(), Held()))


def may_end(history: History, token: int) -> int:
    """Return the earliest time at which the hold with this token may have ended without an acknowledged release."""
    session, request = whose(history, token)
    leases = [each for each in history.leases if each.session == session]
    lasts = max((each.sent + each.ttl_ns * 99 // 100 for each in leases), default=0)
    return min([lasts, *_asked_to_end(history, token, session, request)])


def whose(history: History, token: int) -> tuple[str, int | None]:
    """Return the session that owns a token and, if known, the request id of its acquire."""
    for each in history.operations:
        if each.kind == "acquire" and each.token == token:
            return each.session, each.request
    for each in history.operations:
        for seen in each.holders:
            if seen.token == token:
                return seen.session, None
    return "", None


def _asked_to_end(history: History, token: int, session: str, request: int | None) -> Iterator[int]:
    for each in history.operations:
        if each.kind in ("release", "complete") and each.token == token:
            if each.result == "unknown":
                yield each.called
        elif each.session == session and (
            each.kind == "end" or (each.kind == "cancel" and request in (None, each.request))
        ):
            yield each.called


class _Orders:
    def __init__(self, history: History) -> None:
        self._history = history
        granted = {o.token for o in history.operations if o.kind == "acquire" and o.token}
        self._named: dict[int, ObservedHolder] = {
            seen.token: seen
            for o in history.operations
            for seen in o.holders
            if seen.token not in granted
        }
        """Tokens that refusals tell of, and no grant."""
        fences = {fence for o in history.operations for fence in o.fences}
        self._joined = fences - granted - set(self._named)
        """Tokens that nobody told of, and whose phases others joined."""

    def explain(self, items: list[Item], locks: Locks) -> bool:
        if all(item.returned == LATER for item in items):
            return True
        first_return = min(item.returned for item in items)
        for place, item in enumerate(items):
            if item.called > first_return:
                continue
            rest = items[:place] + items[place + 1 :]
            if any(self.explain(rest, after) for after in self._effects(item, locks)):
                return True
        return False

    def _effects(self, item: Item, locks: Locks) -> Iterator[Locks]:
        each = item.operation
        if each is None:
            key, token = item.forgets
            if token and locks[key].done == token:
                yield {**locks, key: replace(locks[key], done=0)}
            if any(item.ends in held.holders for held in locks.values()):
                yield _without(locks, item.ends)
            return
        if each.kind == "acquire":
            yield from self._answers(each, locks)
            return
        holds = [each.token in locks[key].holders for key in each.keys]
        if each.result == "not_held":
            if not any(holds):
                yield locks
        elif all(holds):
            after = _without(locks, each.token)
            if each.kind == "release":
                yield after
            elif all(locks[key].way == "alone" for key in each.keys):
                yield {**after, **{key: replace(after[key], done=each.token) for key in each.keys}}
        elif each.kind == "release" and not any(holds):
            # What a close or a cancel has released is acknowledged once more.
            _, request = whose(self._history, each.token)
            given_up = _asked_to_end(self._history, 0, each.session, request)
            if any(at < (each.returned or LATER) for at in given_up):
                yield locks

    def _answers(self, each: Operation, locks: Locks) -> Iterator[Locks]:
        if each.result == "held":
            if locks[each.keys[0]].holders == {seen.token for seen in each.holders}:
                yield locks
        elif each.result == "done":
            if locks[each.keys[0]].done == each.done:
                yield locks
        elif each.result == "ok":
            fences = each.fences or (0,) * len(each.keys)
            wanted = {key: {fence} for key, fence in zip(each.keys, fences, strict=True)}
            yield from _all_granted(locks, each.token, each.shared, each.limit, wanted)
        else:  # unknown: whoever was seen with a token of this session may have got it here
            for token, seen in self._named.items():
                if seen.session == each.session:
                    wanted = {key: {token, locks[key].fence} for key in each.keys}
                    yield from _all_granted(locks, token, seen.shared, seen.limit, wanted)
            if each.shared and not each.limit:  # or may have begun a phase that somebody joined
                for token in self._joined:
                    wanted = {key: {token, locks[key].fence} for key in each.keys}
                    yield from _all_granted(locks, token, True, 0, wanted)
                yield from _unseen(each, locks)


def _unseen(each: Operation, locks: Locks) -> Iterator[Locks]:
    """Yield the states in which an acquire with an unknown outcome joined the shared holders and kept its hold."""
    mine = {key: locks[key] for key in each.keys}
    if all(held.way == "shared" or not held.holders for held in mine.values()):
        joined = {
            key: replace(held, holders=held.holders | {_phantom(each)})
            for key, held in mine.items()
            if held.holders
        }
        if joined:
            yield {**locks, **joined}


def _phantom(each: Operation) -> int:
    """Return a placeholder token for an acquire whose real token was never observed."""
    return -1_000_000 - each.called


def _without(locks: Locks, token: int) -> Locks:
    return {key: held.without(token) for key, held in locks.items()}


def _all_granted(
    locks: Locks, token: int, shared: bool, limit: int, wanted: Mapping[str, set[int]]
) -> Iterator[Locks]:
    """Yield the states in which all wanted keys are granted, provided that the token exceeds all earlier tokens."""
    if token > max(held.highest for held in locks.values()):
        each = [grants(locks[key], token, shared, limit, fences) for key, fences in wanted.items()]
        for after in itertools.product(*each):
            yield {**locks, **dict(zip(wanted, after, strict=True))}


def grants(held: Held, token: int, shared: bool, limit: int, fences: set[int]) -> Iterator[Held]:
    """Yield each state that one key can have after a grant in the given mode with one of the given fences."""
    if token <= held.highest or held.done:
        return
    way: Way = "permits" if limit else "shared" if shared else "alone"
    if not held.holders:
        if way != "shared" or token in fences:
            fence = token if way == "shared" else 0
            yield replace(
                held, holders=frozenset({token}), way=way, fence=fence, limit=limit, highest=token
            )
        return
    joins = way == held.way and limit == held.limit and way != "alone"
    if way == "shared":
        joins = joins and held.fence in fences
    if way == "permits":
        joins = joins and len(held.holders) < limit
    if joins:
        yield replace(held, holders=held.holders | {token}, highest=token)
