"""The search for a linearization: an order of operations that respects their call and return times and that the model accepts.

Each operation is passed with its response as a `Claim`. `search_greedily` tries a single order, which is a proof if it is valid.
`search` is exhaustive. It uses Wing and Gong's algorithm with Lowe's cache of (set of linearized operations, state), as Porcupine
does. Both rely on `LockModel.step` and know nothing about locks.
"""

from __future__ import annotations

from bisect import insort
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast_jepsen.history import Operation
    from holdfast_jepsen.model.locks import Claim, LockModel, State

Answer = Literal["ok", "illegal", "unknown"]


@dataclass(frozen=True, slots=True)
class SearchResult:
    """The result of a linearization search.

    Attributes:
        order: For `ok`, all operations in a valid order.
        stuck: For `illegal`, the operation at which the longest partial linearization was stuck.
    """

    answer: Answer
    steps: int
    order: tuple[Claim, ...] = ()
    stuck: Claim | None = None


class _RemainingClaims:
    """The operations that the search has not yet linearized, each identified by its position in call order."""

    def __init__(self, model: LockModel) -> None:
        self.claims = sorted(model.claims, key=lambda claim: claim.called)
        self.count = len(self.claims)
        self.shown: dict[int, int] = {}
        """For each token, the number of remaining claims that observe it as a holder."""
        for claim in self.claims:
            for token in claim.observed_tokens:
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
        for token in self.claims[number].observed_tokens:
            self.shown[token] -= 1

    def take_back(self, number: int) -> None:
        self._is_placed[number] = 0
        self.count += 1
        for token in self.claims[number].observed_tokens:
            self.shown[token] += 1
        self._first = min(self._first, self._ranks[number])

    def frontier(self) -> int:
        """Return the earliest return time of the operations not yet linearized. The next linearization point cannot be later."""
        while self._is_placed[self._by_return[self._first]]:
            self._first += 1
        return self.claims[self._by_return[self._first]].returned


def search_greedily(model: LockModel, orders: Sequence[Sequence[Operation]] = ()) -> SearchResult:
    """Try one likely linearization without backtracking, and return `ok` if it is valid, otherwise `unknown`.

    Operations that leave the state unchanged are placed as early as the model allows. Among the others, the one that returned first
    goes next. Responses are sent almost in log order, so this rarely fails.

    Args:
        model: The specification and the operations to order.
        orders: A linearization of each single key. The result must be consistent with all of them.
    """
    rest, turns = _RemainingClaims(model), _KeyOrderCursors(orders)
    claims = rest.claims
    order: list[Claim] = []
    open_now: list[tuple[int, int]] = []
    """The (return time, number) of each claim that has been called but is not yet linearized."""
    state, called, steps = model.initial_state, 0, 0
    while rest.count:
        frontier = rest.frontier()
        while called < len(claims) and claims[called].called <= frontier:
            insort(open_now, (claims[called].returned, called))
            called += 1
        change: tuple[State, tuple[int, int]] | None = None
        fits = []
        for each in open_now:
            claim = claims[each[1]]
            if not turns.is_next(claim.operation):
                continue
            steps += 1
            after = model.step(state, claim, frontier, rest.shown)
            if after == state:
                fits.append(each)
            elif after is not None and change is None:
                change = after, each
        if not fits:
            if change is None:
                return SearchResult("unknown", steps)
            state, fits = change[0], [change[1]]
        for each in fits:
            open_now.remove(each)
            rest.place(each[1])
            turns.advance(claims[each[1]].operation)
            order.append(claims[each[1]])
    return SearchResult("ok", steps, tuple(order))


class _KeyOrderCursors:
    """Cursors into the single-key linearizations, which tell whether an operation is next on all its keys."""

    def __init__(self, orders: Sequence[Sequence[Operation]]) -> None:
        self._next = [0] * len(orders)
        self._turns: dict[int, list[tuple[int, int]]] = {}
        """The (linearization number, position) pairs at which each operation occurs, by the operation's `id()`."""
        for number, order in enumerate(orders):
            for turn, operation in enumerate(order):
                self._turns.setdefault(id(operation), []).append((number, turn))

    def is_next(self, operation: Operation) -> bool:
        return all(
            self._next[number] == turn for number, turn in self._turns.get(id(operation), ())
        )

    def advance(self, operation: Operation) -> None:
        for number, _ in self._turns.get(id(operation), ()):
            self._next[number] += 1


Placed = tuple[int, int]
"""A compact set of linearized claims, as (n, bits): all claims numbered below n, and claim n + i for each set bit i.

Claims are linearized almost in call order, so the bit set stays small even in a long history.
"""


def _add_placed(placed: Placed, number: int) -> Placed:
    before, others = placed
    others |= 1 << (number - before)
    more = (~others & (others + 1)).bit_length() - 1
    return before + more, others >> more


class _Event:
    """A call or return event in the doubly linked list of operations that are not yet linearized."""

    __slots__ = ("at", "before", "call", "next", "number", "partner")

    def __init__(self, at: int, number: int, partner: _Event | None = None) -> None:
        self.at = at
        self.number = number
        self.partner = partner
        """The matching return event if this is a call, otherwise None."""
        self.call = partner is not None
        self.before: _Event | None = None
        self.next: _Event | None = None


def search(model: LockModel, steps_max: int) -> SearchResult:
    """Search exhaustively for a linearization of the model's operations. Give up with `unknown` after `steps_max` steps."""
    rest = _RemainingClaims(model)
    claims = rest.claims
    head = _link_events(claims)
    state, steps = model.initial_state, 0
    placed: Placed = (0, 0)
    seen: set[tuple[Placed, State]] = set()
    stack: list[tuple[_Event, State, Placed, bool]] = []
    best, stuck = rest.count + 1, 0
    entry = head.next
    while rest.count:
        steps += 1
        if steps > steps_max:
            return SearchResult("unknown", steps)
        if entry is not None and entry.call:
            after = model.step(state, claims[entry.number], rest.frontier(), rest.shown)
            with_it = placed if after is None else _add_placed(placed, entry.number)
            if after is None or (with_it, after) in seen:
                entry = entry.next
                continue
            seen.add((with_it, after))
            # A claim that leaves the state unchanged is forced: placing it early rules out no order.
            stack.append((entry, state, placed, after == state))
            state, placed = after, with_it
            rest.place(entry.number)
            _lift(entry)
            entry = head.next
            continue
        # The return of an unplaced claim was reached: backtrack to the last unforced placement.
        if entry is not None and rest.count < best:
            best, stuck = rest.count, entry.number
        is_forced = True
        while is_forced:
            if not stack:
                return SearchResult("illegal", steps, stuck=claims[stuck])
            entry, state, placed, is_forced = stack.pop()
            rest.take_back(entry.number)
            _unlift(entry)
        assert entry is not None
        entry = entry.next
    return SearchResult("ok", steps, tuple(claims[entry.number] for entry, *_ in stack))


def _link_events(claims: list[Claim]) -> _Event:
    """Build a doubly linked list of the operations' call and return events in time order, and return its sentinel head."""
    entries = []
    for number, claim in enumerate(claims):
        partner = _Event(claim.returned, number)
        entries += [_Event(claim.called, number, partner), partner]
    # Calls sort before returns of the same instant, which makes the two operations concurrent.
    entries.sort(key=lambda entry: (entry.at, not entry.call, entry.number))
    head = before = _Event(-1, -1)
    for entry in entries:
        before.next, entry.before = entry, before
        before = entry
    return head


def _lift(call: _Event) -> None:
    for each in (call, call.partner):
        assert each is not None
        assert each.before is not None
        each.before.next = each.next
        if each.next is not None:
            each.next.before = each.before


def _unlift(call: _Event) -> None:
    for each in (call.partner, call):
        assert each is not None
        assert each.before is not None
        each.before.next = each
        if each.next is not None:
            each.next.before = each
