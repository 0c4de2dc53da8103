"""The rules for exporting and importing the `once` record of a key, shared by the lock table and the SQL stores.

Invariants:
* A running attempt is exported as if its lease had expired, which usually leaves its key in doubt.
* An import never changes a stored result or argument hash. It resolves an in-doubt key, or replaces a recorded payment outcome,
  only if that record came from an earlier import. So an import can be repeated, with the same export or a later one.
"""

from __future__ import annotations

from typing import Final, NamedTuple, cast

from msgspec.structs import replace

from holdfast import wire
from holdfast.table.entities import Closure, DoubtDetails, Hold
from holdfast.table.once import doubts
from holdfast.table.once.closed_views import build_doubt_view
from holdfast.table.once.moment import Moment
from holdfast.table.portable import ImportOutcome, PortableDoubt, PortableRecord

CHANGES: Final[frozenset[ImportOutcome]] = frozenset({"added", "updated"})
"""The outcomes of an import that change more than the age of a doubt."""


class ImportDecision(NamedTuple):
    """The decision on one imported record: the outcome to report, and the record to write for its key, if any."""

    outcome: ImportOutcome
    closure: Closure | None = None


def export_record(
    state: Moment, key: str, found: Closure | Hold | None, generation: int | None
) -> PortableRecord | None:
    """Convert `found`, the record or running attempt of `key`, to its export form. Return None if there is nothing to export."""
    if isinstance(found, Hold):
        found = doubts.find_doubt_after_attempt(state, found, "expired", None)
    if found is None or found.by == "delay":
        return None if generation is None else PortableRecord(key, generation=generation)
    if found.result is not None:
        left_ms = (found.deadline_ms or 0) - state.cluster_time_ms
        retain_ms = min(max(1, left_ms), wire.RETAIN_MS_MAX)  # a database's clock may step back
        return PortableRecord(key, found.digest, found.result, retain_ms, None, generation)
    details = found.details or DoubtDetails(state.cluster_time_ms)
    view = build_doubt_view(state, key, details)
    doubt = PortableDoubt(
        "released" if found.ended == "completed" else found.ended,
        max(0, view.age_ms),
        details.owner,
        details.context,
        details.ended_wall_ms,
        view.error,
        view.arguments,
        view.check_after_ms,
        view.later_attempts,
        view.later_age_ms and max(0, view.later_age_ms),
        view.later_wall_ms,
        view.later_error,
        None if details.began_ms is None else max(0, state.cluster_time_ms - details.began_ms),
        details.note,
    )
    return PortableRecord(key, found.digest, doubt=doubt, generation=generation)


def decide_import(
    record: PortableRecord, present: Closure | None, generation: int | None, token: int, now_ms: int
) -> ImportDecision:
    """Decide how to merge an imported record with the existing record `present` of an unheld key. A new record gets `token`."""
    if present is not None and record.digest and present.digest not in (None, record.digest):
        return ImportDecision("other_arguments")
    if present is not None and present.result is not None:
        if record.result is None:
            # The other store may have reopened the key, and recorded an outcome that this one would never book.
            note = None if record.doubt is None else record.doubt.note
            has_news = note and note != present.result
            return ImportDecision("other_result" if has_news else "already_done")
        return ImportDecision("unchanged" if record.result == present.result else "other_result")
    if generation not in (None, record.generation):
        return ImportDecision("other_idempotency_key")
    is_new_generation = generation != record.generation
    closure = _build_closure(record, token, now_ms)
    if present is None:
        return ImportDecision("added" if closure or is_new_generation else "unchanged", closure)
    return _decide_on_doubt(present, closure, is_new_generation=is_new_generation)


def _decide_on_doubt(
    present: Closure, closure: Closure | None, *, is_new_generation: bool
) -> ImportDecision:
    """Decide how the imported record `closure` changes `present`, an existing record without a result."""
    details = cast("DoubtDetails", present.details)
    is_decisive = is_new_generation or (closure is not None and _overrules_doubt(closure, present))
    if is_decisive and not details.is_imported:
        return ImportDecision("other_attempt")
    if closure is None:
        return ImportDecision("updated" if is_new_generation else "unchanged")
    digest = present.digest or closure.digest
    offered = closure.details
    if offered is None:  # the imported key is done
        return ImportDecision("updated", replace(closure, digest=digest))
    merged = _merge_progress(details, offered)
    is_same = merged == details and digest == present.digest and not is_new_generation
    merged = _merge_ages(merged, offered)  # a new age alone is not reported as an update
    return ImportDecision(
        "unchanged" if is_same else "updated", replace(present, digest=digest, details=merged)
    )


def _overrules_doubt(imported: Closure, present: Closure) -> bool:
    """Return whether `imported` would settle the doubt `present`, open it to attempts, or replace its recorded outcome."""
    has_result = imported.result is not None
    # No attempt takes over the doubt of a plain lock, because `recover` knows nothing of its work. A digest would allow that.
    gains_digest = imported.digest is not None and present.digest is None
    both_have_notes = bool(imported.note and present.note)
    return has_result or gains_digest or (both_have_notes and imported.note != present.note)


def _merge_progress(present: DoubtDetails, offered: DoubtDetails) -> DoubtDetails:
    """Return `present` with the merged note, and with the offered arguments and time of the next lookup where it has none."""
    merged = replace(present, note=_merge_notes(present.note, offered.note))
    if offered.arguments and not present.arguments:
        merged = replace(merged, arguments=offered.arguments)
    if present.check_at_ms is None:
        merged = replace(merged, check_at_ms=offered.check_at_ms)
    return merged


def _merge_notes(present: str | None, offered: str | None) -> str | None:
    """Return the note of a merged doubt. An empty note says that only payments used the key, which must be true in both stores."""
    if present == "" and offered == "":
        return ""
    return offered or present or None


def _merge_ages(present: DoubtDetails, offered: DoubtDetails) -> DoubtDetails:
    """Return `present` with the later end of the two doubts and, for a payment, the earlier start."""
    # The body may have run again in the other store, so the age counts from the later end.
    merged = doubts.restart_age(present, max(present.body_ended_ms, offered.body_ended_ms))
    if present.began_ms is None and offered.began_ms is None:
        return merged
    began_ms = min(doubts.read_first_time(present), doubts.read_first_time(offered))
    return replace(merged, began_ms=began_ms)


def _build_closure(record: PortableRecord, token: int, now_ms: int) -> Closure | None:
    key, doubt = record.key, record.doubt
    if record.result is not None:
        deadline_ms = now_ms + (record.retain_ms or 0)
        return Closure(key, "done", token, "completed", deadline_ms, record.result, record.digest)
    if doubt is None:
        return None
    closure = Closure(key, "in_doubt", token, doubt.ended, None, None, record.digest)
    details = DoubtDetails(
        now_ms - doubt.age_ms,
        doubt.owner,
        doubt.context,
        doubt.ended_wall_ms,
        doubt.error,
        doubt.arguments,
        None if doubt.check_after_ms is None else now_ms + doubt.check_after_ms,
        is_imported=True,
        began_ms=None if doubt.first_age_ms is None else now_ms - doubt.first_age_ms,
        note=doubt.note,
    )
    if doubt.later_attempts:
        later_age_ms = doubt.age_ms if doubt.later_age_ms is None else doubt.later_age_ms
        details = replace(
            details,
            later_attempts=doubt.later_attempts,
            later_ms=now_ms - min(later_age_ms, doubt.age_ms),
            later_wall_ms=doubt.later_wall_ms,
            later_error=doubt.later_error,
        )
    closure.details = details
    return closure
