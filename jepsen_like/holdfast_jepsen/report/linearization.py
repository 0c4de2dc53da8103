"""Where in time each operation can have taken effect; and, where no order explains some keys, the shortest beginning of their
history that none explains.

Rule: pure; every answer is the checker's. An order becomes points: each operation as early as its call and its predecessors allow.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from holdfast_jepsen.checker import linearizability
from holdfast_jepsen.history import History
from holdfast_jepsen.model.expiry import ENDS

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from holdfast_jepsen.checker.linearizability import Verdict
    from holdfast_jepsen.history.history import Operation

STEPS_MAX = 200_000
"""Of one search for a picture: it is repeated for each bisection, and a picture is not worth more."""

Points = list[tuple["Operation", int]]
"""(operation, nanoseconds of the run at which it can have taken effect), in that order."""


@dataclass(frozen=True, slots=True)
class Prefix:
    """The shortest beginning of the history of `keys` that no order explains. `points` explain it without the answer of `last`, in
    which `last` may be anything; with that answer nothing does."""

    keys: tuple[str, ...]
    operations: tuple[Operation, ...]
    last: Operation
    points: Points


def points_of(verdicts: Iterable[Verdict]) -> dict[str, Points]:
    """By key; keys that no order explains (or for which the search was given up) are missing."""
    found = {}
    for verdict in verdicts:
        if verdict.answer == "ok":
            points = spread(verdict.order)
            for key in verdict.keys:
                found[key] = [(each, at) for each, at in points if key in each.keys]
    return found


def spread(order: Sequence[Operation]) -> Points:
    """As early as possible."""
    points: Points = []
    at = 0
    for operation in order:
        at = max(at, operation.called)
        points.append((operation, at))
    return points


def smallest_illegal_prefix(history: History, keys: tuple[str, ...]) -> Prefix | None:
    """`keys`: of a verdict. None: their whole history is not shown to be illegal within the bound."""
    mine = [each for each in history.operations if each.kind not in ENDS and _is_about(each, keys)]
    answers = sorted(each.returned for each in mine if each.returned is not None)
    if not answers or _judge(history, keys, answers[-1]).answer != "illegal":
        return None
    low, high = -1, len(answers) - 1  # legal up to low, illegal up to high
    while high - low > 1:
        middle = (low + high) // 2
        if _judge(history, keys, answers[middle]).answer == "illegal":
            high = middle
        else:
            low = middle
    at = answers[high]
    last = next(each for each in mine if each.returned == at)
    explained = _judge(history, keys, at - 1)
    shown = tuple(each for each in mine if each.called < at)
    return Prefix(keys, shown, last, spread(explained.order))


def _judge(history: History, keys: tuple[str, ...], at: int) -> Verdict:
    return linearizability.check_together(_until(history, keys, at), keys, steps_max=STEPS_MAX)


def _is_about(operation: Operation, keys: tuple[str, ...]) -> bool:
    return any(key in keys for key in operation.keys)


def _until(history: History, keys: tuple[str, ...], at: int) -> History:
    """What was known of these keys at this moment: later answers are not there yet."""
    known = []
    for each in history.operations:
        if each.called >= at or (each.kind not in ENDS and not _is_about(each, keys)):
            continue
        if each.kind in ENDS or (each.returned is not None and each.returned <= at):
            known.append(each)
            continue
        token = 0 if each.kind == "acquire" else each.token
        known.append(
            replace(
                each, returned=None, result="unknown", token=token, holders=(), fences=(), done=0
            )
        )
    return History(known, history.leases)
