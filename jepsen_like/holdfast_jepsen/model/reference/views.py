"""Read-only views of the reference model, in the real lock table's types so that the two can be compared."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

import msgspec

from holdfast import wire
from holdfast.table.operations import Origin
from holdfast.table.outcomes import (
    Blocker,
    ClosedView,
    Explanation,
    LockView,
    Refused,
    TableOutcome,
    WaiterView,
)
from holdfast_jepsen.model.reference.cleanup import preview_key
from holdfast_jepsen.model.reference.doubts import find_kept_arguments
from holdfast_jepsen.model.reference.redis_keys import measure_sizes

if TYPE_CHECKING:
    from holdfast_jepsen.model.reference.machine import ReferenceModel
    from holdfast_jepsen.model.reference.records import ModelRequest


def group_outcomes(outcomes: list[tuple[Origin, TableOutcome]]) -> dict[Origin, list[TableOutcome]]:
    """Group outcomes by the proposal that they answer, keeping their order, and normalize refusals for comparison.

    Refusals lose their message text. They also lose any deadlock cycle, which is checked separately because several may be valid.
    """
    by_origin: dict[Origin, list[TableOutcome]] = {}
    for origin, outcome in outcomes:
        received = by_origin.setdefault(origin, [])
        if isinstance(outcome, Refused):
            plain = {"code": str(outcome.code), "detail": "", "field": None, "cycle": ()}
            received.append(msgspec.structs.replace(outcome, **plain))
        else:
            received.append(outcome)
    return by_origin


def compute_statistics(model: ReferenceModel) -> dict[str, int]:
    """Return the statistics that the real lock table must report, by field name."""
    held, totals = model.held(), model.totals
    by = Counter(closure.by for closure in [*model.closures, *model.lapsed])
    records = model.record_sizes()
    return {
        "sessions": len(model.sessions),
        "holds": len(held),
        "keys": len({key for r in held for key in r.keys}),
        "redis_keys": sum(r.redis is not None for r in held),
        "waiters": len(model.waiting()),
        "delayed": by["delay"],
        "in_doubt": by["in_doubt"],
        "done": by["done"],
        "attempts": len(records) - by["done"],
        "done_bytes": sum(records.values()),
        "checkpoints": len(model.notes),
        "previous": len(model.last_ends),
        "grants_total": totals.get("grants", 0),
        "releases_total": totals.get("releases", 0),
        "expired_total": totals.get("expired", 0),
        "sessions_expired_total": totals.get("sessions expired", 0),
        "wait_timeouts_total": totals.get("wait timeouts", 0),
        "forced_total": totals.get("forced", 0),
        "deadlocks_total": totals.get("deadlocks", 0),
        "revision": model.revision,
    }


def usage(model: ReferenceModel) -> dict[str, int]:
    """Return the current usage of each limit that the reference model tracks, by limit name."""
    records = model.record_sizes()
    queues = Counter(key for r in model.waiting() for key in r.keys)
    return {
        "sessions_max": len(model.sessions),
        "keys_held_max": model.keys_in_use(),
        "waiters_max": len(model.waiting()),
        "waiters_per_key_max": max(queues.values(), default=0),
        "done_max": len(records),
        "done_bytes_max": sum(records.values()),
        "in_doubt_max": sum(closure.by != "done" for closure in model.closures),
        "unclean_max": len(model.crashed),
        "checkpoints_max": len(model.notes),
        "checkpoint_bytes_max": sum(len(note.value.encode()) for note in model.notes.values()),
        "redis_keys_max": sum(r.redis is not None for r in model.held()),
        "redis_bytes_max": sum(measure_sizes(model).values()),
    }


def lock(model: ReferenceModel, key: str) -> LockView:
    """Return the status of `key` that the real lock table must report.

    It has the holders, the waiters, the checkpoint, the previous hold, and why the key is closed to acquires, if it is.
    """
    shown = preview_key(model, key)
    closure = shown.closure(key)
    view: ClosedView | None = None if closure is None else shown.build_closed_key_view(closure)
    waiters = tuple(
        WaiterView(
            r.session,
            r.owner,
            r.keys,
            r.terms.mode,
            max(0, r.wait_until - model.now),
            r.terms.limit,
            r.context,
            model.now - r.since,
        )
        for r in model.queue(key)
    )
    holders = tuple(shown.holder(r) for r in shown.holding(key))
    note, previous = shown.notes.get(key), shown.last_ends.get(key)
    return LockView(key, holders, waiters, view, note, previous, generation=model.generation(key))


def closed_keys(model: ReferenceModel, by: str | None = None) -> list[ClosedView]:
    """Return the listing of closed keys, which includes the doubts under recovery. The filter `done` includes declined keys."""
    closures = sorted([*model.closures, *model.doubts_in_recovery()], key=lambda each: each.key)
    wanted = ("done", "declined") if by == "done" else (by,)
    listed = map(model.build_closed_key_view, closures)
    return [each for each in listed if by is None or each.by in wanted]


def due_keys(model: ReferenceModel, due: str) -> list[ClosedView]:
    """Return the listing of the keys that are due. `checks` were pending and have no outcome; all others in doubt are `doubts`."""

    def is_check(doubt: wire.DoubtView | None) -> bool:
        return doubt is not None and doubt.check_after_ms is not None and not doubt.note

    in_doubt = closed_keys(model, "in_doubt")
    return [each for each in in_doubt if is_check(each.doubt) == (due == "checks")]


def keeps_arguments(model: ReferenceModel) -> bool:
    """Return whether any waiter, running attempt or key in doubt stores call arguments. No other state may store arguments."""
    attempts = [r.terms.attempt for r in [*model.waiting(), *model.held()] if r.terms.attempt]
    closures = [*model.closures, *model.doubts_in_recovery()]
    return any(each.arguments for each in attempts) or any(map(find_kept_arguments, closures))


def keeps_notes(model: ReferenceModel) -> bool:
    """Return whether any running attempt or key in doubt stores a payment's note. No other state may store a note."""
    closures = [*model.closures, *model.doubts_in_recovery()]
    return any(each.note for each in model.held()) or any(each.note for each in closures)


def explanation(model: ReferenceModel, key: str) -> Explanation:
    """Return what the real lock table's `explain` query must report for `key`: its status and the holds that block each waiter."""
    in_the_way = tuple(blockers(model, waiter) for waiter in model.queue(key))
    return Explanation(lock(model, key), in_the_way)


def blockers(model: ReferenceModel, waiter: ModelRequest) -> tuple[Blocker, ...]:
    """Return the holds that must end before a waiter is granted. A reader queued behind a writer inherits the writer's blockers."""
    found = []
    for key in waiter.keys:
        queue = model.queue(key)
        upto = queue[: queue.index(waiter) + 1]
        alone = any(each.terms.mode == "exclusive" for each in upto)
        found += [
            Blocker(key, r.token, r.session, r.owner, r.context)
            for r in model.holding(key)
            if (alone or r.terms.mode == "exclusive" or r.terms.limit == 1)
            and not model.has_ended(r)
        ]
    return tuple(found)
