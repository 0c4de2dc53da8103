"""A checker that feeds a simulated cluster's log to the reference model and compares outcomes and state with the replicas.

The model applies each entry once, in log order, when the first node applies it. Every other node must produce the same outcomes.
`sim.table.pair` makes the same comparisons without a cluster.
"""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Any, Final

import msgspec

from holdfast.table.formats.codec import decode_entry
from holdfast.table.outcomes import Refused
from holdfast.wire import Code
from holdfast_jepsen.model.reference import views
from holdfast_jepsen.model.reference.machine import ReferenceModel
from holdfast_jepsen.model.reference.wait_graph import is_valid_cycle

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from holdfast.table.limits.definitions import Limits
    from holdfast.table.machine import Machine
    from holdfast.table.operations import Entry, Origin
    from holdfast.table.outcomes import TableOutcome

SWEEP_INTERVAL_ENTRIES: Final = 16
"""The number of log entries between removals of finished requests from the reference model."""
COMPARE_INTERVAL_ENTRIES: Final = 8
"""The number of log entries between comparisons of the counters, the event log and one key's view with the reference model."""
EXPLAIN_INTERVAL_ENTRIES: Final = 32
"""The number of log entries between comparisons of a key's `explain` output, which is expensive to compute."""

Comparison = tuple[str, object, object]
"""What is compared, its value in the lock table, and its value in the reference model."""


def describe_differences(what: str, shown: Any, expected: Any) -> str:
    """Describe two unequal values. Of structs, dicts and sequences, show only the parts that differ; `-` is a missing part."""
    if type(shown) is type(expected):
        if isinstance(shown, msgspec.Struct):
            shown, expected = msgspec.structs.asdict(shown), msgspec.structs.asdict(expected)
        elif hasattr(shown, "_asdict"):
            shown, expected = shown._asdict(), expected._asdict()
        elif isinstance(shown, list | tuple):
            shown, expected = dict(enumerate(shown)), dict(enumerate(expected))
        if isinstance(shown, dict):
            keys = shown | expected
            parts = [(str(key), shown.get(key, "-"), expected.get(key, "-")) for key in keys]
            return f"{what} ({', '.join(list_differences(parts))})"
    return f"{what}: {shown!r} instead of {expected!r}"


def list_differences(comparisons: Iterable[Comparison]) -> list[str]:
    """Return a description of each comparison whose values are unequal."""
    return [describe_differences(what, a, b) for what, a, b in comparisons if a != b]


def apply_and_compare(
    model: ReferenceModel, table: Machine, entry: Entry, outcomes: list[tuple[Origin, TableOutcome]]
) -> Iterator[Comparison]:
    """Apply to the model the entry that `table` has just applied, and compare the outcomes up to the first difference."""
    model.unverifiable = _find_unverifiable_listings(entry, outcomes, table)
    shown, expected = views.group_outcomes(outcomes), views.group_outcomes(model.apply(entry))
    for origin in expected | shown:
        if shown.get(origin) != expected.get(origin):
            request = dict(entry.operations).get(origin, "an earlier request")
            yield f"the outcome of {request}", shown.get(origin), expected.get(origin)
            return
    for origin, outcome in outcomes:
        if isinstance(outcome, Refused) and origin in model.deadlocks:
            is_valid = is_valid_cycle(*model.deadlocks[origin], outcome.cycle)
            yield f"{outcome.cycle} is a cycle of waits", is_valid, True


def compare_state(model: ReferenceModel, table: Machine, revision: int) -> Iterator[Comparison]:
    """Yield the comparisons of the counters, the limits, the generations and the events after `revision`."""
    counts, usage, log = dataclasses.asdict(table.counts()), table.usage(), table.event_log
    generations = [(key, *each) for key, each in table.state.generations.items()]
    yield "the last token", table.last_token, model.token
    yield "the time", table.cluster_time_ms, model.now
    yield "the table has deadlines", table.has_deadlines, model.has_deadlines()
    yield "the last revision", log.last_revision, model.revision
    yield "the statistics", counts, counts | views.compute_statistics(model)
    yield "the limits", table.limits, model.limits
    yield "the revision of the limits", table.limits_revision, model.limits_revision
    yield "the usage", usage, usage | views.usage(model)
    yield "the events", log.read(revision, len(model.event_log)), model.events_after(revision)
    yield "the generations", generations, model.generations
    yield "the move", table.state.move, model.move
    yield "the time of the last backup", table.state.backup_confirmed_ms, model.backed_up


def _find_unverifiable_listings(
    entry: Entry, outcomes: Sequence[tuple[Origin, TableOutcome]], table: Machine
) -> frozenset[Origin]:
    """Return the ids of the Redis transactions in a just-applied log entry that were refused because they could not be validated.

    A transaction that listed keys (KEYS or SCAN) is validated against the events since that listing. If the lock table has evicted
    some of those events, it refuses with a conflict. The reference model keeps all events, so it must be told to do the same.
    """
    conflicts = {
        each for each, outcome in outcomes if getattr(outcome, "code", "") == Code.CONFLICT
    }
    return frozenset(
        origin
        for origin, operation in entry.operations
        if origin in conflicts
        and (listing := getattr(operation, "listing", None))
        and listing.revision + 1 < table.event_log.first_revision
    )


class ReferenceModelChecker:
    """Compares one cluster's lock table with the reference model, entry by entry from the start of the log.

    Args:
        limits: The initial limits of the lock table.
        elapsed_ms_max: The most that one log entry can advance cluster time.
        finds_circles: Whether the table's deadlock search always runs to its end, so that it must find every cycle.
    """

    def __init__(self, limits: Limits, elapsed_ms_max: int, *, finds_circles: bool) -> None:
        self._model = ReferenceModel(limits, elapsed_max=elapsed_ms_max)
        self._finds_all_deadlocks = finds_circles
        self._outcomes: dict[int, list[tuple[Origin, TableOutcome]]] = {}
        """The outcomes of each log index on the node that applied it first."""
        self._compared_revision = 0
        self._keys: dict[str, None] = {}

    def check_entry(
        self,
        index: int,
        payload: bytes,
        outcomes: Sequence[tuple[Origin, TableOutcome]],
        table: Machine,
    ) -> Iterator[str]:
        """Yield a violation message for each way in which a just-applied entry's outcomes or state differ from the model."""
        found = list(outcomes)
        known = self._outcomes.setdefault(index, found)
        if known is not found:
            if known != found:
                yield f"entry {index} has other outcomes here than where it was applied first"
            return
        model = self._model
        if not self._finds_all_deadlocks:
            model.not_searched = frozenset(
                each for each, outcome in found if getattr(outcome, "code", "") != Code.DEADLOCK
            )
        entry = decode_entry(payload)
        if differences := list_differences(apply_and_compare(model, table, entry, found)):
            yield f"entry {index}: {differences[0]}"
            return
        for _, operation in entry.operations:
            self._keys.update(dict.fromkeys(getattr(operation, "keys", ())))
            self._keys.update({write.key: None for write in getattr(operation, "writes", ())})
        number = len(self._outcomes)
        if number % SWEEP_INTERVAL_ENTRIES == 0:
            model.drop_finished_requests()
        if number % COMPARE_INTERVAL_ENTRIES == 0:
            for difference in list_differences(self._sample_state(table, number)):
                yield f"after entry {index}, {difference}"

    def _sample_state(self, table: Machine, number: int) -> Iterator[Comparison]:
        model, keys = self._model, list(self._keys)
        after = max(self._compared_revision, table.event_log.first_revision - 1)
        self._compared_revision = model.revision
        yield from compare_state(model, table, after)
        if not keys:
            return
        key = keys[number // COMPARE_INTERVAL_ENTRIES % len(keys)]
        yield f"lock {key}", table.lock(key), views.lock(model, key)
        if number % EXPLAIN_INTERVAL_ENTRIES == 0:
            yield (
                f"what is explained of {key}",
                table.explain(key),
                views.explanation(model, key),
            )
            if any(each.key == key for each in [*model.closures, *model.doubts_in_recovery()]):
                listed = next(each for each in views.closed_keys(model) if each.key == key)
                yield f"the listing of {key}", table.closure(key), listed
