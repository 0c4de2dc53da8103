"""A checker that feeds a simulated cluster's log to the reference model and compares outcomes and state with the replicas.

The model applies each entry once, in log order, when the first node applies it. Every other node must produce the same outcomes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from holdfast.table.formats.codec import decode_entry
from holdfast.table.once import done_records
from holdfast.table.outcomes import Refused
from holdfast.wire import Code
from holdfast_jepsen.model.reference import views
from holdfast_jepsen.model.reference.machine import ReferenceModel
from holdfast_jepsen.model.reference.wait_graph import is_valid_cycle

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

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


def find_unverifiable_listings(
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
        self._model = ReferenceModel(
            limits,
            elapsed_max=elapsed_ms_max,
            deletions_per_entry=done_records.EXPIRIES_PER_ENTRY,
            deletions_per_ms=done_records.EXPIRIES_PER_MS,
        )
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
        model.unverifiable = find_unverifiable_listings(entry, found, table)
        expected, shown = views.group_outcomes(model.apply(entry)), views.group_outcomes(found)
        if expected != shown:
            origins = dict.fromkeys([*expected, *shown])
            first = next(each for each in origins if expected.get(each) != shown.get(each))
            asked = dict(entry.operations).get(first, "an earlier request")
            yield f"entry {index}: {asked} is answered with {shown.get(first)} and not {expected.get(first)}"
            return
        for origin, outcome in found:
            if isinstance(outcome, Refused) and origin in model.deadlocks:
                relation, asker = model.deadlocks[origin]
                if not is_valid_cycle(relation, asker, outcome.cycle):
                    yield f"entry {index}: {outcome.cycle} is no circle of waits"
        for _, operation in entry.operations:
            self._keys.update(dict.fromkeys(getattr(operation, "keys", ())))
            self._keys.update({write.key: None for write in getattr(operation, "writes", ())})
        number = len(self._outcomes)
        if number % SWEEP_INTERVAL_ENTRIES == 0:
            model.drop_finished_requests()
        if number % COMPARE_INTERVAL_ENTRIES == 0:
            yield from self._compare_state(index, table, number)

    def _compare_state(self, index: int, table: Machine, number: int) -> Iterator[str]:
        """Yield a message for each counter, limit or view in which the lock table differs from the reference model."""
        model, counted = self._model, views.compute_statistics(self._model)
        counts = table.counts()
        generations = [(key, *each) for key, each in table.state.generations.items()]
        for what, shown, expected in (
            ("the last token", table.last_token, model.token),
            ("the time", table.cluster_time_ms, model.now),
            ("whether time matters", table.has_deadlines, model.has_deadlines()),
            ("the last revision", table.event_log.last_revision, len(model.event_log)),
            ("the numbers", {name: getattr(counts, name) for name in counted}, counted),
            ("the limits", table.limits, model.limits),
            ("the revision of the limits", table.limits_revision, model.limits_revision),
            ("the usage", table.usage(), table.usage() | views.usage(model)),
            ("the event log", *self._read_new_events(table)),
            ("the generations", generations, model.generations),
            *self._sample_key_views(table, number),
        ):
            if shown != expected:
                yield f"after entry {index} {what} is {shown} and not {expected}"

    def _read_new_events(self, table: Machine) -> tuple[Any, Any]:
        """Return the events that the lock table and the reference model have each logged since the last comparison."""
        log, expected = table.event_log, self._model.event_log
        after = max(self._compared_revision, log.first_revision - 1)
        self._compared_revision = len(expected)
        return log.read(after, len(expected)), expected[after:]

    def _sample_key_views(self, table: Machine, number: int) -> Iterator[tuple[str, Any, Any]]:
        model, keys = self._model, list(self._keys)
        if not keys:
            return
        key = keys[number // COMPARE_INTERVAL_ENTRIES % len(keys)]
        yield f"lock {key}", table.lock(key), views.lock(model, key)
        if number % EXPLAIN_INTERVAL_ENTRIES == 0:
            yield f"what is explained of {key}", table.explain(key), views.explanation(model, key)
            if any(each.key == key for each in [*model.closures, *model.doubts_in_recovery()]):
                listed = next(each for each in views.closed_keys(model) if each.key == key)
                yield f"the listing of {key}", table.closure(key), listed
