"""The record of a running `once` attempt, written anew from its client's copy after the store may have lost writes.

A hold that has survived proves nothing about its record, so every attempt is written anew once in each pause:

    time 0   a standby receives the grant of an attempt, which begins with a lookup
    time 1   the attempt marks the start of its body, and the standby is promoted without that mark
    time 2   the body fails. With the old record, the key would be free instead of in doubt
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from holdfast.stores.sql.rows import generations, once_rows
from holdfast.stores.sql.rows.once_codec import (
    DatabaseMoment,
    KeyRecord,
    encode_attempt,
    spell_payloads,
)
from holdfast.table.entities import Closure, DoubtDetails, Hold
from holdfast.table.once import doubts, verification
from holdfast.table.once.attempts import check_mark_fits
from holdfast.table.operations import MarkWithNote

if TYPE_CHECKING:
    from collections.abc import Iterator

    from sqlalchemy import Connection

    from holdfast.stores.granted_holds import TrackedHold
    from holdfast.table.operations import Attempt
    from holdfast.wire import AttemptDetails


def list_payloads(tracked: TrackedHold) -> Iterator[bytes]:
    """Yield the payloads that `restore_attempt` may store for a hold."""
    if (attempt := tracked.acquire.terms.attempt) is not None:
        notes = [each.note for each in tracked.marks if isinstance(each, MarkWithNote)]
        inherited = tracked.granted.attempt.doubt_note
        yield from spell_payloads(texts=[attempt.arguments], notes=[*notes, inherited])


def restore_attempt(
    connection: Connection,
    tracked: TrackedHold,
    attempt: Attempt,
    owner: str | None,
    record: KeyRecord,
    granted_ms: int,
) -> None:
    """Replace the `record` of a locked key by the running attempt, as its grant and its marks have left it."""
    acquire, granted = tracked.acquire, tracked.granted
    details = granted.attempt
    hold = Hold(
        granted.token,
        acquire.session,
        granted.keys,
        owner,
        acquire.terms,
        acquire.context,
        granted_ms,
        verification=details.verification,
        is_unconfirmed=bool(details.unconfirmed),
    )
    inherited = _rebuild_inherited(record, attempt, details, granted_ms)
    doubts.inherit_closed_key(DatabaseMoment(granted_ms), hold, attempt, inherited)
    hold.stage = verification.choose_first_stage(hold, attempt)
    for mark in tracked.marks:
        if check_mark_fits(hold, mark) is None:
            doubts.apply_mark(record.moment, hold, mark)
    columns = encode_attempt(hold, granted.previous[0], record.completed_by)
    once_rows.replace_records(connection, [attempt.key], columns, record.stored)
    if details.generation is not None:
        generations.start_generation(connection, attempt.key, details.generation)


def _rebuild_inherited(
    record: KeyRecord, attempt: Attempt, details: AttemptDetails, granted_ms: int
) -> Closure | None:
    """Return the doubt or the result that the attempt has taken over. The grant describes it if the store has lost it too."""
    if details.recovering is None:
        return None
    known = record.closure if record.hold is None else record.hold.reopened or record.hold.doubt
    if known is None or known.token != details.recovering:
        digest = None if attempt.any_digest else attempt.digest
        digest = digest if known is None else known.digest
        known = Closure(attempt.key, "in_doubt", details.recovering, "expired", None, None, digest)
    if known.by == "done":
        return known
    stored = known.details or _describe_lost_doubt(attempt, details, granted_ms)
    wait_ms = details.doubt_check_after_ms
    newest = replace(
        stored,
        check_at_ms=None if wait_ms is None else granted_ms + wait_ms,
        note=details.doubt_note if attempt.payment else stored.note,
    )
    return replace(known, details=newest)


def _describe_lost_doubt(
    attempt: Attempt, details: AttemptDetails, granted_ms: int
) -> DoubtDetails:
    ended_ms = granted_ms - (details.doubt_age_ms or 0)
    first_age_ms = details.doubt_first_age_ms
    return DoubtDetails(
        ended_ms,
        ended_wall_ms=ended_ms,
        arguments=attempt.arguments,
        began_ms=None if first_age_ms is None else granted_ms - first_age_ms,
    )
