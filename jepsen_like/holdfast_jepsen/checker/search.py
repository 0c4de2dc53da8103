"""The search for a linearization: an order of operations that respects their call and return times and that the model accepts.

Each operation is passed with its response as a `Claim`. `search_greedily` tries a single order, which is a proof if it is valid.
`search` is exhaustive. It uses Wing and Gong's algorithm with Lowe's cache of (set of linearized operations, state), as Porcupine
does. Both rely on `LockModel.step` and know nothing about locks.
"""

from __future__ import annotations

from bisect import insort
from collections import Counter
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
        self.shown = Counter(token for claim in self.claims for token in claim.observed_tokens)
        """For each token, the number of remaining claims that observe it as a holder."""
        self._by_return = sorted(range(self.count), key=lambda number: self.claims[number].returned)
        self._ranks = {number: rank for rank, number in enumerate(self._by_return)}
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

    def first_to_return(self) -> Claim:
        """Return the remaining operation that returned first. The next linearization point cannot be later than its return."""
        while self._is_placed[self._by_return[self._first]]:
            self._first += 1
        return self.claims[self._by_return[self._first]]

    def find_candidate(self, start: int, frontier: int) -> int | None:
        """Return the first remaining operation from position `start` on, unless it was called after the time `frontier`."""
        number = self._is_placed.find(0, start)
        return number if number >= 0 and self.claims[number].called <= frontier else None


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
        frontier = rest.first_to_return().returned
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


def search(model: LockModel, steps_max: int) -> SearchResult:
    """Search exhaustively for a linearization of the model's operations. Give up with `unknown` after `steps_max` steps."""
    rest = _RemainingClaims(model)
    claims = rest.claims
    state, steps = model.initial_state, 0
    placed: Placed = (0, 0)
    seen: set[tuple[Placed, State]] = set()
    stack: list[tuple[int, State, Placed, bool]] = []
    best, stuck, start = rest.count + 1, None, 0
    while rest.count:
        steps += 1
        if steps > steps_max:
            return SearchResult("unknown", steps)
        due = rest.first_to_return()
        if (number := rest.find_candidate(start, due.returned)) is not None:
            after = model.step(state, claims[number], due.returned, rest.shown)
            with_it = placed if after is None else _add_placed(placed, number)
            if after is None or (with_it, after) in seen:
                start = number + 1
                continue
            seen.add((with_it, after))
            # A claim that leaves the state unchanged is forced: placing it early rules out no order.
            stack.append((number, state, placed, after == state))
            state, placed, start = after, with_it, with_it[0]
            rest.place(number)
            continue
        # No claim fits before `due` returns: backtrack to the last unforced placement.
        if rest.count < best:
            best, stuck = rest.count, due
        is_forced = True
        while is_forced:
            if not stack:
                return SearchResult("illegal", steps, stuck=stuck)
            number, state, placed, is_forced = stack.pop()
            rest.take_back(number)
            start = number + 1
    return SearchResult("ok", steps, tuple(claims[number] for number, *_ in stack))
