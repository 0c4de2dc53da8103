"""The linearizability checker for histories of multi-key Redis transactions.

It searches for an order of the transactions that respects their call and return times and explains all their reads. A transaction
with an unknown outcome may take effect at any time after its call, or never.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast_jepsen.history.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast_jepsen.checker.search import Answer
    from holdfast_jepsen.history.transactions import Keyspace, Transaction

STEPS_MAX = 2_000_000


def check(history: Sequence[Transaction], steps_max: int = STEPS_MAX) -> tuple[Answer, str]:
    """Check Redis transactions for linearizability, and return the verdict with a reason, which is empty for `ok`."""
    known = sorted((each for each in history if each.seen is not None), key=lambda t: t.returned)
    observed = {number for each in known for number in each.seen or ()}
    # Without a delete, an unobserved write enables nothing, so it can be treated as never having happened.
    unknown = [
        each
        for each in history
        if each.seen is None
        and (each.number in observed or any(action == "del" for _, action in each.writes))
    ]
    # The candidates to precede each transaction's return: later ones that overlap it, and those with an unknown outcome.
    rivals = [
        [other for other in (*known[place:], *unknown) if other.called <= each.returned]
        for place, each in enumerate(known)
    ]
    # A node of the search: the first transaction that is not placed, those placed ahead of it, and the keyspace.
    stack: list[tuple[int, frozenset[Transaction], Keyspace]] = [(0, frozenset(), frozenset())]
    visited: dict[tuple[int, Keyspace, frozenset[Transaction]], list[frozenset[Transaction]]] = {}
    optional, furthest = frozenset(unknown), 0
    for _ in range(steps_max):
        if not stack:
            what = f"no order of the Redis transactions explains {known[furthest]}"
            return "illegal", Violation(what, int(known[furthest].returned))
        place, ahead, keyspace = stack.pop()
        while place < len(known) and known[place] in ahead:
            ahead, place = ahead - {known[place]}, place + 1
        if place == len(known):
            return "ok", ""
        # Having reached the same point with fewer of the optional transactions is at least as good.
        used, earlier = (
            ahead & optional,
            visited.setdefault((place, keyspace, ahead - optional), []),
        )
        if any(each <= used for each in earlier):
            continue
        earlier.append(used)
        furthest = max(furthest, place)
        for each in reversed(rivals[place]):
            after = None if each in ahead else each.apply(keyspace)
            if after is not None and (each not in optional or after != keyspace):
                stack.append((place, ahead | {each}, after))
    return "unknown", "the search for an order of the Redis transactions was given up"
