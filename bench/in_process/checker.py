"""How long the checker takes: 10,000 operations on 20 keys, alone and with keys that requests join; and one hot key with 2,000
operations of which a tenth has no answer.

    python bench/in_process/checker.py

The histories are what clients of a real lock would see, each operation acting at one moment between its call and its return;
twelve clients ask for each key. Beside each, the same with one answer made wrong: it has to be found. CPU seconds; steps are the
placements that the search tried. Tokens are nearly an order already, so that it seldom takes one back.
"""

from __future__ import annotations

import heapq
import time
from collections import Counter
from dataclasses import replace

from holdfast_jepsen.checker import linearizability
from holdfast_jepsen.history import History, Lease, ObservedHolder, Operation
from holdfast_jepsen.rng import Rng

LATENCY = 1_000
"""Of one request at most, in nanoseconds of the history."""
LEASE = 50_000
CLIENTS = 12
"""Of each key."""
SEVERAL = 0.1
"""The part of requests that are for two keys, where keys are joined."""


def main() -> None:
    print(f"{'history':44}{'answer':>9}{'seconds':>9}{'steps':>10}")
    many, hot = many_keys(20, 500, 0.02), many_keys(1, 2_000, 0.1)
    joined = joined_keys(20, 10_000, 0.02)
    decide("20 keys, 10,000 operations", many)
    decide("20 joined keys, 10,000 operations", joined)
    decide("one key, 2,000 operations, 10 % unknown", hot)
    decide("one key, 2,000 operations, 30 % unknown", many_keys(1, 2_000, 0.3))
    decide("20 keys, one answer wrong", spoilt(many))
    decide("20 joined keys, one answer wrong", spoilt(joined))
    decide("one key, one answer wrong", spoilt(hot))


def decide(name: str, history: History) -> None:
    began = time.process_time()
    verdicts = linearizability.check(history)
    seconds = time.process_time() - began
    answers = Counter(each.answer for each in verdicts)
    answer = next(name for name in ("illegal", "unknown", "ok") if answers[name])
    steps = sum(each.steps for each in verdicts)

    print(f"{name:44}{answer:>9}{seconds:9.2f}{steps:10}", flush=True)


def many_keys(keys: int, each: int, unknown: float) -> History:
    history = History()
    for number in range(keys):
        rng = Rng(number, "bench")
        clients_of(history, (f"k{number}",), number, keys, rng, each, unknown)
    return history


def joined_keys(keys: int, count: int, unknown: float) -> History:
    """Clients ask for any of them, or for two."""
    history = History()
    names = tuple(f"k{number}" for number in range(keys))
    clients_of(history, names, 0, 1, Rng(0, "joined"), count, unknown)
    return history


def clients_of(
    history: History,
    keys: tuple[str, ...],
    first: int,
    step: int,
    rng: Rng,
    count: int,
    unknown: float,
) -> None:
    """Clients of these locks ask, and release what they got; what nobody knows of ends with its lease."""
    token = first
    holders: dict[str, tuple[int, str, int]] = {}
    """By key: the token, its session, and when its lease ends."""

    def asks(
        name: str, called: int, mine: Operation | None
    ) -> tuple[int, int, str, Operation | None]:
        return called + 1 + rng.below(LATENCY), called, name, mine

    names = [f"{key}-c{place}" for key in keys for place in range(CLIENTS)]
    busy = [asks(name, rng.below(LATENCY), None) for name in names]
    heapq.heapify(busy)
    for _ in range(count):
        acts, called, name, mine = heapq.heappop(busy)
        returned = acts + 1 + rng.below(LATENCY)
        holders = {key: each for key, each in holders.items() if acts < each[2]}
        several = 2 if len(keys) > 1 and rng.chance(SEVERAL) else 1
        wanted = mine.keys if mine else tuple(rng.sample(keys, several))
        operation = Operation(
            name, "release" if mine else "acquire", wanted, f"{name}-{called}", called
        )
        history.operations.append(operation)
        is_lost = rng.chance(unknown)
        operation.returned, operation.result = (None, "unknown") if is_lost else (returned, "ok")
        in_the_way = [holders[key] for key in wanted if key in holders]
        granted = None
        if mine:
            operation.token, operation.session = mine.token, mine.session
            is_held = any(each[0] == mine.token for each in in_the_way)
            if not is_lost and not is_held:
                operation.result = "not_held"
            elif is_held and not (is_lost and rng.chance(0.5)):
                holders = {key: each for key, each in holders.items() if each[0] != mine.token}
        elif in_the_way:
            if not is_lost:
                operation.result = "held"
                if len(wanted) == 1:
                    operation.holders = (ObservedHolder(*in_the_way[0][:2]),)
        elif not is_lost or rng.chance(0.5):
            token += step
            ends = acts + (LATENCY * 3 if is_lost else LEASE)
            holders.update(dict.fromkeys(wanted, (token, operation.session, ends)))
            if not is_lost:
                operation.token, granted = token, operation
                history.leases.append(Lease(operation.session, called, LEASE))
        heapq.heappush(busy, asks(name, returned + rng.below(LATENCY), granted))


def spoilt(history: History) -> History:
    """In the middle of it all, one refusal names who held the key ten grants earlier."""
    operations = [replace(each) for each in history.operations]
    ago = 10 * len(history.keys())
    refusals = [each for each in operations if each.holders and each.holders[0].token > ago]
    wrong = refusals[len(refusals) // 2]
    seen = wrong.holders[0]
    wrong.holders = (replace(seen, token=seen.token - ago),)
    return History(operations, list(history.leases))


if __name__ == "__main__":
    main()
