"""Is there an order of the claims, each between its call and its return, in which every step is one of the model?

`replay` tries one order, and an order that fits is a certificate. `search` tries all, as Wing and Gong do, with Lowe's memory of
(set of placed claims, state), as Porcupine does it: what it does not find is not there.

Rule: both ask the same `Model.step`, and know nothing of locks themselves.
"""

from __future__ import annotations

from bisect import insort
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast_jepsen.history import Operation
    from holdfast_jepsen.model.locks import Claim, Model, State

Answer = Literal["ok", "illegal", "unknown"]


@dataclass(frozen=True, slots=True)
class Found:
    """`order`: of all claims, if the answer is ok. `stuck`: what could not be placed in the longest try, if it is illegal."""

    answer: Answer
    steps: int
    order: tuple[Claim, ...] = ()
    stuck: Claim | None = None


class _Rest:
    """What is not placed yet. Claims are known by their numbers, in the order of their calls."""

    def __init__(self, model: Model) -> None:
        self.claims = sorted(model.claims, key=lambda claim: claim.called)
        self.count = len(self.claims)
        self.shown: dict[int, int] = {}
        """For each token, how many of them find it holding its keys."""
        for claim in self.claims:
            for token in claim.shows:
                self.shown[token] = self.shown.get(token, 0) + 1
        self._by_return = sorted(range(self.count), key=lambda number: self.claims[number].returned)
        self._ranks = [0] * self.count
        for rank, number in enumerate(self._by_return):
            self._ranks[number] = rank
        self._is_placed = bytearray(self.count)
        self._first = 0

    def place(self, number: int) -> None:
        self._is_placed[number] = 1
        self.count -= 1
        for token in self.claims[number].shows:
            self.shown[token] -= 1

    def take_back(self, number: int) -> None:
        self._is_placed[number] = 0
        self.count += 1
        for token in self.claims[number].shows:
            self.shown[token] += 1
        self._first = min(self._first, self._ranks[number])

    def frontier(self) -> int:
        """The first return of them all: it cannot be later than that now."""
        while self._is_placed[self._by_return[self._first]]:
            self._first += 1
        return self.claims[self._by_return[self._first]].returned


def replay(model: Model, orders: Sequence[Sequence[Operation]] = ()) -> Found:
    """One order, as the answers suggest it: what changes nothing as early as it fits; of the changes the one that was answered
    first. Answers leave nearly in the order of the log, so it seldom fails. It takes nothing back, so that a failure is `unknown`.

    `orders`: one for each key that explains it alone. Then nothing is placed before its turn on each of its keys.
    """
    rest, turns = _Rest(model), _Turns(orders)
    claims = rest.claims
    order: list[Claim] = []
    open_now: list[tuple[int, int]] = []
    """(returned, number) of what has been called and is not placed."""
    state, called, steps = model.begin, 0, 0
    while rest.count:
        frontier = rest.frontier()
        while called < len(claims) and claims[called].called <= frontier:
            insort(open_now, (claims[called].returned, called))
            called += 1
        change: tuple[State, tuple[int, int]] | None = None
        fits = []
        for each in open_now:
            claim = claims[each[1]]
            if not turns.has_come(claim.operation):
                continue
            steps += 1
            after = model.step(state, claim, frontier, rest.shown)
            if after == state:
                fits.append(each)
            elif after is not None and change is None:
                change = after, each
        if not fits:
            if change is None:
                return Found("unknown", steps)
            state, fits = change[0], [change[1]]
        for each in fits:
            open_now.remove(each)
            rest.place(each[1])
            turns.take(claims[each[1]].operation)
            order.append(claims[each[1]])
    return Found("ok", steps, tuple(order))


class _Turns:
    """Who is next in each of some orders."""

    def __init__(self, orders: Sequence[Sequence[Operation]]) -> None:
        self._next = [0] * len(orders)
        self._turns: dict[int, list[tuple[int, int]]] = {}
        """By the `id` of an operation: in which orders it stands, and where."""
        for number, order in enumerate(orders):
            for turn, operation in enumerate(order):
                self._turns.setdefault(id(operation), []).append((number, turn))

    def has_come(self, operation: Operation) -> bool:
        return all(
            self._next[number] == turn for number, turn in self._turns.get(id(operation), ())
        )

    def take(self, operation: Operation) -> None:
        for number, _ in self._turns.get(id(operation), ()):
            self._next[number] += 1


Placed = tuple[int, int]
"""Which claims are placed: all before this number, and of the others those whose bits are set, the first bit being this number's.
Claims are placed nearly in the order of their calls, so that few bits remain of a long history."""


def _with(placed: Placed, number: int) -> Placed:
    before, others = placed
    others |= 1 << (number - before)
    more = (~others & (others + 1)).bit_length() - 1
    return before + more, others >> more


class _LogEntrySchema:
    """A call or a return in the list of what is not yet placed."""

    __slots__ = ("at", "before", "call", "next", "number", "partner")

    def __init__(self, at: int, number: int, partner: _LogEntrySchema | None = None) -> None:
        self.at = at
        self.number = number
        self.partner = partner
        """Of a call: its return."""
        self.call = partner is not None
        self.before: _LogEntrySchema | None = None
        self.next: _LogEntrySchema | None = None


def search(model: Model, steps_max: int) -> Found:
    """Every order, if need be."""
    rest = _Rest(model)
    claims = rest.claims
    head = _linked(claims)
    state, steps = model.begin, 0
    placed: Placed = (0, 0)
    seen: set[tuple[Placed, State]] = set()
    stack: list[tuple[_LogEntrySchema, State, Placed, bool]] = []
    best, stuck = rest.count + 1, 0
    entry = head.next
    while rest.count:
        steps += 1
        if steps > steps_max:
            return Found("unknown", steps)
        if entry is not None and entry.call:
            after = model.step(state, claims[entry.number], rest.frontier(), rest.shown)
            with_it = placed if after is None else _with(placed, entry.number)
            if after is None or (with_it, after) in seen:
                entry = entry.next
                continue
            seen.add((with_it, after))
            # What changes nothing is placed as early as it can be: no order is lost by it.
            stack.append((entry, state, placed, after == state))
            state, placed = after, with_it
            rest.place(entry.number)
            _lift(entry)
            entry = head.next
            continue
        # A return of what could not be placed: take back the last placement that was a choice.
        if entry is not None and rest.count < best:
            best, stuck = rest.count, entry.number
        is_forced = True
        while is_forced:
            if not stack:
                return Found("illegal", steps, stuck=claims[stuck])
            entry, state, placed, is_forced = stack.pop()
            rest.take_back(entry.number)
            _unlift(entry)
        assert entry is not None
        entry = entry.next
    return Found("ok", steps, tuple(claims[entry.number] for entry, *_ in stack))


def _linked(claims: list[Claim]) -> _LogEntrySchema:
    """Calls and returns in the order of time, behind an entry that is neither."""
    entries = []
    for number, claim in enumerate(claims):
        partner = _LogEntrySchema(claim.returned, number)
        entries += [_LogEntrySchema(claim.called, number, partner), partner]
    # At the same instant calls stand first: then the two are concurrent.
    entries.sort(key=lambda entry: (entry.at, not entry.call, entry.number))
    head = before = _LogEntrySchema(-1, -1)
    for entry in entries:
        before.next, entry.before = entry, before
        before = entry
    return head


def _lift(call: _LogEntrySchema) -> None:
    for each in (call, call.partner):
        assert each is not None
        assert each.before is not None
        each.before.next = each.next
        if each.next is not None:
            each.next.before = each.before


def _unlift(call: _LogEntrySchema) -> None:
    for each in (call.partner, call):
        assert each is not None
        assert each.before is not None
        each.before.next = each
        if each.next is not None:
            each.next.before = each
