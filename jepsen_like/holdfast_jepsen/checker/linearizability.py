"""Is there an order of the operations, within their times, in which the locks would have answered so?

Keys that some request asked for together are judged together, all others each alone: `model` says what locks answer, `search`
looks for the order. One order proves mutual exclusion, the order of tokens, that no lease ended early, and that several keys
were had all at one moment or none.

Rule: pure. `illegal` is a proof, `ok` is a proof; `unknown` says that the search was given up, and is a failure.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from itertools import pairwise
from typing import TYPE_CHECKING

from holdfast_jepsen.checker.search import Answer, replay, search
from holdfast_jepsen.model.expiry import ENDS, NEVER, Timeline
from holdfast_jepsen.model.inference import inferred
from holdfast_jepsen.model.locks import Model

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from holdfast_jepsen.history import History, Operation

STEPS_MAX = 2_000_000
"""Of one search: some seconds."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """Of some keys together. `culprits`: the operations that no order could place, in the longest try. `order`: one that explains
    all."""

    answer: Answer
    keys: tuple[str, ...]
    steps: int = 0
    why: str = ""
    culprits: tuple[Operation, ...] = ()
    order: tuple[Operation, ...] = ()

    def __str__(self) -> str:
        return f"key{'s' if len(self.keys) > 1 else ''} {', '.join(self.keys)}: {self.why}"


def check(history: History, *, steps_max: int = STEPS_MAX) -> list[Verdict]:
    """Every key is in one verdict. Each is looked at alone first: a proof about one key is shorter and soon found, and orders that
    explain each alone tell much of the order that explains them together."""
    timeline = Timeline.of(history)
    operations = _about_keys(history, timeline)
    verdicts = []
    for keys, mine in _groups(history.keys(), operations):
        inferences = inferred(keys, mine)
        alone = [_judge(Model((key,), mine, inferences, timeline), steps_max) for key in keys]
        if len(keys) == 1 or any(each.answer == "illegal" for each in alone):
            verdicts += alone
        else:
            together = Model(keys, mine, inferences, timeline)
            verdicts.append(_judge(together, steps_max, [each.order for each in alone]))
    return verdicts


def check_together(
    history: History, keys: tuple[str, ...], *, steps_max: int = STEPS_MAX
) -> Verdict:
    """Of these keys, whatever else was asked for together with them."""
    timeline = Timeline.of(history)
    operations = [each for each in _about_keys(history, timeline) if set(keys) & set(each.keys)]
    return _judge(Model(keys, operations, inferred(keys, operations), timeline), steps_max)


def _about_keys(history: History, timeline: Timeline) -> list[Operation]:
    """A release that may be a repeat shows that its hold has ended, and not that it was there."""
    return [
        replace(each, result="not_held") if id(each) in timeline.repeats else each
        for each in history.operations
        if each.keys and each.kind not in ENDS
    ]


def _groups(
    keys: Sequence[str], operations: Sequence[Operation]
) -> Iterator[tuple[tuple[str, ...], list[Operation]]]:
    """Keys that requests join, directly or over others, and all that asks for any of them."""
    groups = {key: [key] for key in keys}
    for operation in operations:
        mine = groups[operation.keys[0]]
        for key in operation.keys[1:]:
            if (other := groups[key]) is not mine:
                mine += other
                groups.update(dict.fromkeys(other, mine))
    asked: dict[str, list[Operation]] = {group[0]: [] for group in groups.values()}
    for operation in operations:
        asked[groups[operation.keys[0]][0]].append(operation)
    for first, each in asked.items():
        yield tuple(sorted(groups[first])), each


def _judge(model: Model, steps_max: int, orders: Sequence[Sequence[Operation]] = ()) -> Verdict:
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
    found = replay(model, orders)
    if found.answer != "ok":
        found = search(model, steps_max)
    order = tuple([claim.operation for claim in found.order])
    if found.answer == "ok":
        return Verdict("ok", keys, found.steps, order=order)
    if found.stuck is None:
        return Verdict("unknown", keys, found.steps, "the search was given up")
    stuck = found.stuck.operation
    why = (
        f"no order explains the answers; stuck at {stuck.kind} {stuck.result} "
        f"token {stuck.token or stuck.done or stuck.holders} of {stuck.process}"
    )
    return Verdict("illegal", keys, found.steps, why, (stuck,))
