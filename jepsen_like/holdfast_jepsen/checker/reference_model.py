"""The log of a simulated cluster is told to the model, too: whatever the replicas answer and show must be what the model says.

Rule: every entry once, in the order of the log, at the node that applies it first. The others must give the same outcomes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from holdfast.table import Refused, decode_entry, done_records
from holdfast.wire import Code
from holdfast_jepsen.model.reference import views
from holdfast_jepsen.model.reference.machine import Model
from holdfast_jepsen.model.reference.wait_graph import is_a_circle

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from holdfast.table import Limits, LockTableStatistics, Machine, Origin, Outcome

SWEEP_EVERY: Final = 16
"""Entries after which the model drops what nobody asks for any more."""
LOOK_EVERY: Final = 8
"""Entries after which all that is cheap to show is compared."""
EXPLAIN_EVERY: Final = 32
"""The same of what is dear."""


class Referee:
    """Of one cluster, from the beginning of its log. `elapsed_ms_max`: how far an entry can move the time;
    `finds_circles`: the search for one is not given up early."""

    def __init__(self, limits: Limits, elapsed_ms_max: int, *, finds_circles: bool) -> None:
        self._model = Model(
            limits,
            elapsed_max=elapsed_ms_max,
            deletions_per_entry=done_records.EXPIRIES_PER_ENTRY,
            deletions_per_ms=done_records.EXPIRIES_PER_MS,
        )
        self._finds_circles = finds_circles
        self._outcomes: dict[int, list[tuple[Origin, Outcome]]] = {}
        """Of each entry, where it was applied first."""
        self._told_up_to = 0
        self._keys: dict[str, None] = {}

    def judge(
        self, index: int, payload: bytes, outcomes: Sequence[tuple[Origin, Outcome]], table: Machine
    ) -> Iterator[str]:
        """What is wrong about an entry that was just applied."""
        found = list(outcomes)
        known = self._outcomes.setdefault(index, found)
        if known is not found:
            if known != found:
                yield f"entry {index} has other outcomes here than where it was applied first"
            return
        model = self._model
        if not self._finds_circles:
            model.not_searched = frozenset(
                each for each, said in found if getattr(said, "code", "") != Code.DEADLOCK
            )
        entry = decode_entry(payload)
        conflicts = {each for each, said in found if getattr(said, "code", "") == Code.CONFLICT}
        model.unverifiable = frozenset(
            origin
            for origin, operation in entry.operations
            if origin in conflicts
            and (listing := getattr(operation, "listing", None))
            and listing.revision + 1 < table.event_log.first_revision
        )
        expected, shown = views.told(model.apply(entry)), views.told(found)
        if expected != shown:
            origins = dict.fromkeys([*expected, *shown])
            first = next(each for each in origins if expected.get(each) != shown.get(each))
            asked = dict(entry.operations).get(first, "an earlier request")
            yield f"entry {index}: {asked} is answered with {shown.get(first)} and not {expected.get(first)}"
            return
        for origin, outcome in found:
            if isinstance(outcome, Refused) and origin in model.circles:
                relation, asker = model.circles[origin]
                if not is_a_circle(relation, asker, outcome.cycle):
                    yield f"entry {index}: {outcome.cycle} is no circle of waits"
        for _, operation in entry.operations:
            self._keys.update(dict.fromkeys(getattr(operation, "keys", ())))
            self._keys.update({write.key: None for write in getattr(operation, "writes", ())})
        number = len(self._outcomes)
        if number % SWEEP_EVERY == 0:
            model.sweep()
        if number % LOOK_EVERY == 0:
            yield from self._differences(index, table, number)

    def _differences(self, index: int, table: Machine, number: int) -> Iterator[str]:
        """Of what is shown."""
        model, counted = self._model, views.counted(self._model)
        for what, shown, expected in (
            ("the last token", table.last_token, model.token),
            ("the time", table.cluster_time_ms, model.now),
            ("whether time matters", table.has_deadlines, model.has_deadlines()),
            ("the last revision", table.event_log.last_revision, len(model.event_log)),
            ("the numbers", _of(table.counts(), counted), counted),
            ("the limits", table.limits, model.limits),
            ("the revision of the limits", table.limits_revision, model.limits_revision),
            ("the usage", table.usage(), table.usage() | views.usage(model)),
            ("the event log", *self._news(table)),
            *self._of_a_key(table, number),
        ):
            if shown != expected:
                yield f"after entry {index} {what} is {shown} and not {expected}"

    def _news(self, table: Machine) -> tuple[Any, Any]:
        """What was added to the event log since the last look."""
        log, story = table.event_log, self._model.event_log
        after = max(self._told_up_to, log.first_revision - 1)
        self._told_up_to = len(story)
        return log.read(after, len(story)), story[after:]

    def _of_a_key(self, table: Machine, number: int) -> Iterator[tuple[str, Any, Any]]:
        model, keys = self._model, list(self._keys)
        if not keys:
            return
        key = keys[number // LOOK_EVERY % len(keys)]
        yield f"lock {key}", table.lock(key), views.lock(model, key)
        if number % EXPLAIN_EVERY == 0:
            yield f"what is explained of {key}", table.explain(key), views.explanation(model, key)


def _of(counts: LockTableStatistics, names: Iterable[str]) -> dict[str, int]:
    return {name: getattr(counts, name) for name in names}
