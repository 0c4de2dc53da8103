"""Linearization points and minimal counterexamples for the HTML report.

The functions are pure, and leave it to the linearizability checker to decide what is legal. Each operation's linearization point is
placed at the earliest time that is not before its call or the point of the preceding operation.
"""

from __future__ import annotations

import bisect
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from holdfast_jepsen.checker import linearizability
from holdfast_jepsen.history import History
from holdfast_jepsen.model.expiry import SESSION_OPERATION_KINDS

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast_jepsen.checker.linearizability import Verdict
    from holdfast_jepsen.history.history import Operation

STEPS_MAX = 200_000
"""The step limit of a linearization search for the report. It is lower than the checker's, because bisection repeats the search."""

Points = list[tuple["Operation", int]]
"""Operations in linearization order, each with its linearization point in nanoseconds since the start of the run."""


@dataclass(frozen=True, slots=True)
class IllegalPrefix:
    """The shortest prefix of the history of `keys` that is not linearizable.

    `last` is the operation whose response makes the prefix illegal. `points` holds the linearization points that the prefix has if
    that response is treated as unknown.
    """

    keys: tuple[str, ...]
    operations: tuple[Operation, ...]
    last: Operation
    points: Points


def assign_points(order: Sequence[Operation]) -> Points:
    """Assign each operation of a linearization the earliest point that its call time and its predecessors allow."""
    points: Points = []
    at = 0
    for operation in order:
        at = max(at, operation.called)
        points.append((operation, at))
    return points


def smallest_illegal_prefix(history: History, keys: tuple[str, ...]) -> IllegalPrefix | None:
    """Find the shortest non-linearizable prefix of the history of `keys` by bisection.

    Returns:
        The prefix, or None if the whole history is not proved illegal within the step limit.
    """
    mine = [
        each
        for each in history.operations
        if each.kind not in SESSION_OPERATION_KINDS and _is_about(each, keys)
    ]
    answers = sorted(each.returned for each in mine if each.returned is not None)

    def is_illegal(at: int) -> bool:
        return _check_prefix(history, keys, at).answer == "illegal"

    if not answers or not is_illegal(answers[-1]):
        return None
    at = answers[bisect.bisect_left(answers, True, hi=len(answers) - 1, key=is_illegal)]
    last = next(each for each in mine if each.returned == at)
    explained = _check_prefix(history, keys, at - 1)
    shown = tuple(each for each in mine if each.called < at)
    return IllegalPrefix(keys, shown, last, assign_points(explained.order))


def _check_prefix(history: History, keys: tuple[str, ...], at: int) -> Verdict:
    return linearizability.check_together(
        _truncate_history(history, keys, at), keys, steps_max=STEPS_MAX
    )


def _is_about(operation: Operation, keys: tuple[str, ...]) -> bool:
    return any(key in keys for key in operation.keys)


def _truncate_history(history: History, keys: tuple[str, ...], at: int) -> History:
    """Return the history of `keys` as of the time `at`. Operations that returned later have an unknown outcome."""
    known = []
    for each in history.operations:
        is_of_session = each.kind in SESSION_OPERATION_KINDS
        if each.called >= at or not (is_of_session or _is_about(each, keys)):
            continue
        if is_of_session or (each.returned is not None and each.returned <= at):
            known.append(each)
            continue
        token = 0 if each.kind == "acquire" else each.token
        known.append(
            replace(
                each, returned=None, result="unknown", token=token, holders=(), fences=(), done=0
            )
        )
    return History(known, history.leases)
