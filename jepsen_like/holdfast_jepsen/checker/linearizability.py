"""The linearizability checker for lock histories.

Keys that a multi-key request connects are checked together, and all others separately. `model.locks` is the specification, and
`search` looks for a linearization. One linearization proves mutual exclusion, the order of tokens, that no lease ended early, and
that multi-key acquires were atomic.

The module is pure. `ok` and `illegal` are both proofs. `unknown` means that the search hit its step limit, and counts as a failure.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from itertools import pairwise
from typing import TYPE_CHECKING

from holdfast_jepsen.checker.search import Answer, search, search_greedily
from holdfast_jepsen.history.violations import Violation
from holdfast_jepsen.model.expiry import NEVER, SESSION_OPERATION_KINDS, ExpiryBounds
from holdfast_jepsen.model.inference import infer_operations
from holdfast_jepsen.model.locks import LockModel

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from holdfast_jepsen.history import History, Operation

STEPS_MAX = 2_000_000
"""The step limit of one linearization search, which takes a few seconds to reach."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of the linearizability check for one group of keys.

    Attributes:
        culprits: For `illegal`, the operations at which the longest partial linearization was stuck.
        order: For `ok`, a valid linearization.
    """

    answer: Answer
    keys: tuple[str, ...]
    steps: int = 0
    why: str = ""
    culprits: tuple[Operation, ...] = ()
    order: tuple[Operation, ...] = ()

    def __str__(self) -> str:
        return f"key{'s' if len(self.keys) > 1 else ''} {', '.join(self.keys)}: {self.why}"


def check(history: History, *, steps_max: int = STEPS_MAX) -> list[Verdict]:
    """Check a history for linearizability, and return verdicts that together cover each key once.

    Each key is first checked alone. A single-key counterexample is shorter and found sooner, and single-key linearizations guide
    the search for a joint one.
    """
    timeline = ExpiryBounds.from_history(history)
    operations = _select_key_operations(history, timeline)
    verdicts = []
    for keys, on_keys in _group_keys(history.keys(), operations):
        inferences = infer_operations(keys, on_keys)
        alone = [
            _check_model(LockModel((key,), on_keys, inferences, timeline), steps_max)
            for key in keys
        ]
        if len(keys) == 1 or any(each.answer == "illegal" for each in alone):
            verdicts += alone
        else:
            together = LockModel(keys, on_keys, inferences, timeline)
            verdicts.append(_check_model(together, steps_max, [each.order for each in alone]))
    return verdicts


def judge(history: History) -> tuple[list[str], list[str], tuple[Operation, ...]]:
    """Check a history, and return its violations, the searches that were given up, and the operations that no order could place."""
    verdicts = check(history)
    illegal = [each for each in verdicts if each.answer == "illegal"]
    return (
        [Violation(str(each), each.culprits[0].returned) for each in illegal],
        [str(each) for each in verdicts if each.answer == "unknown"],
        tuple(culprit for each in illegal for culprit in each.culprits),
    )


def check_together(
    history: History, keys: tuple[str, ...], *, steps_max: int = STEPS_MAX
) -> Verdict:
    """Check the linearizability of exactly these keys as one group, ignoring other keys of multi-key requests."""
    timeline = ExpiryBounds.from_history(history)
    operations = [
        each for each in _select_key_operations(history, timeline) if set(keys) & set(each.keys)
    ]
    return _check_model(
        LockModel(keys, operations, infer_operations(keys, operations), timeline), steps_max
    )


def _select_key_operations(history: History, timeline: ExpiryBounds) -> list[Operation]:
    """Return the history's operations on lock keys, leaving out those on sessions.

    A successful release that may repeat an earlier one is given the result `not_held`. It proves that the hold has ended, but not
    that this request ended it.
    """
    return [
        replace(each, result="not_held") if id(each) in timeline.repeated_releases else each
        for each in history.operations
        if each.keys and each.kind not in SESSION_OPERATION_KINDS
    ]


def _group_keys(
    keys: Sequence[str], operations: Sequence[Operation]
) -> Iterator[tuple[tuple[str, ...], list[Operation]]]:
    """Yield each group of keys that multi-key requests connect, directly or transitively, with all operations on the group."""
    groups = {key: [key] for key in keys}
    for operation in operations:
        merged = groups[operation.keys[0]]
        for key in operation.keys[1:]:
            if (other := groups[key]) is not merged:
                merged += other
                groups.update(dict.fromkeys(other, merged))
    asked: dict[str, list[Operation]] = {group[0]: [] for group in groups.values()}
    for operation in operations:
        asked[groups[operation.keys[0]][0]].append(operation)
    for first, each in asked.items():
        yield tuple(sorted(groups[first])), each


def _check_model(
    model: LockModel, steps_max: int, orders: Sequence[Sequence[Operation]] = ()
) -> Verdict:
    keys = model.keys
    for before, token in pairwise(model.tokens):
        if before == token:
            operations = [claim.operation for claim in model.claims]
            grants = [each for each in operations if each.kind == "acquire" and each.token == token]
            return Verdict("illegal", keys, 0, f"token {token} was granted twice", (grants[1],))
    for each in model.claims:
        if each.called == NEVER:
            why = f"token {each.operation.token} holds it, which nobody had asked for"
            return Verdict("illegal", keys, 0, why, (each.operation,))
    found = search_greedily(model, orders)
    if found.answer != "ok":
        found = search(model, steps_max)
    order = tuple([claim.operation for claim in found.order])
    if found.answer == "ok":
        return Verdict("ok", keys, found.steps, order=order)
    if found.stuck is None:
        return Verdict("unknown", keys, found.steps, "the search was given up")
    stuck = found.stuck.operation
    holders = ", ".join(str(each.token) for each in stuck.holders) or "none"
    why = (
        f"no order explains the answers; stuck at {stuck.kind} {stuck.result} "
        f"token {stuck.token or stuck.done or holders} of {stuck.process}"
    )
    return Verdict("illegal", keys, found.steps, why, (stuck,))
