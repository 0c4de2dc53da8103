"""The SQL writes for a `once` attempt: when it is granted, when it reports progress, and when it ends without a result.

The state transitions are defined in `table/once/doubts.py`. The caller must have locked the key's row in `holdfast_locks`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec.structs import replace

from holdfast.stores.sql.connections.pipeline import Rows, first_value
from holdfast.stores.sql.dialect import get_dialect
from holdfast.stores.sql.rows import generations, groups, key_rows, once_rows
from holdfast.stores.sql.rows.key_rows import notify_waiters
from holdfast.stores.sql.rows.once_codec import (
    DatabaseMoment,
    KeyRecord,
    encode_attempt,
    encode_closure,
    join_payload_columns,
)
from holdfast.stores.sql.schema.holder_codec import FAILED_FLAG
from holdfast.table.entities import Hold
from holdfast.table.once import doubts, verification
from holdfast.table.once.attempts import describe_inheritance
from holdfast.table.operations import Terms

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from sqlalchemy import Connection, Row

    from holdfast.protocol.views import HolderView
    from holdfast.stores.base import StoreAcquireRequest
    from holdfast.table.once.verification import Periods
    from holdfast.table.operations import Attempt, MarkAttempt, ReleaseOutcome
    from holdfast.table.outcomes import Ended, Granted, Previous


class HeldAttempt(NamedTuple):
    """A running `once` attempt, with the database time at which its row was read. `KeyRecord` describes the other fields."""

    key: str
    hold: Hold
    found: Previous | None
    moment: DatabaseMoment
    completed_by: str | None
    stored: bytes


class LockedKeys(NamedTuple):
    """The state of keys whose rows are locked.

    Attributes:
        holders: The exclusive holders.
        groups: The group of each key that is shared.
        free: The last hold of each key that is free.
        records: The keys' `once` records.
    """

    holders: list[HolderView]
    groups: dict[str, groups.Group]
    free: dict[str, Previous | None]
    records: dict[str, KeyRecord]

    def is_closed(self, key: str) -> bool:
        """Return whether a key has a result or a doubt."""
        return key in self.records and self.records[key].closure is not None

    def find_previous(self, key: str) -> Previous | None:
        """Return the last ended hold of a key that is free or shared."""
        if key in self.groups:
            return self.groups[key].details.previous
        return self.free.get(key)


def read_locked_keys(
    connection: Connection, rows: dict[str, Row[Any]], record_rows: Rows | None = None
) -> LockedKeys:
    """Return the state of the keys in `rows`, which must have been locked before `record_rows` was read.

    Attempts and shared holds with an expired lease are first recorded as ended.
    """
    shared = groups.remove_lost_members(connection, rows)
    unshared = {key: row for key, row in rows.items() if key not in shared}
    holders, free = key_rows.read_holds_and_expire_sessions(connection, unshared)
    for group in list(shared.values()):
        if not group.leases:
            free[group.key] = group.details.previous
            del shared[group.key]
    if record_rows is None or not all(rows[key].ended for key in free):  # a lease has ended
        record_rows = once_rows.send_records_query(connection, list(rows))
    found = once_rows.decode_records(record_rows, [each.token for each in holders])
    outdated = [each for each in found.values() if each.is_outdated]
    _record_ends(connection, outdated)
    for record in outdated:
        if record.restores_found:
            key_rows.free_keys(connection, {record.key: record.found})
            free[record.key] = record.found
        if record.closure is None:
            del found[record.key]
    return LockedKeys(holders, shared, free, found)


def _record_ends(connection: Connection, outdated: Sequence[KeyRecord]) -> None:
    """Rewrite rows that show an ended attempt as running. They are written together, so that one repetition binds all payloads."""
    writes = []
    for record in outdated:
        if record.closure is None:
            once_rows.delete_record(connection, record.key)
            continue
        write = once_rows.build_write(record.key, encode_closure(record.closure), record.stored)
        writes.append(write)
        record.stored = join_payload_columns(
            write.columns["result"], write.columns["digest"], write.columns["expires_ms"]
        )
    if writes:
        get_dialect(connection).write_records(connection, writes)


def begin_attempt(
    connection: Connection,
    request: StoreAcquireRequest,
    attempt: Attempt,
    owner: str | None,
    granted: Granted,
    record: KeyRecord | None,
    now_ms: int,
    generation: int | None,
    periods: Periods,
    *,
    has_waited: bool,
) -> Granted:
    """Store a new `once` attempt. Return `granted` plus the key's earlier in-doubt state and its idempotency key version."""
    record = record or KeyRecord(attempt.key, now_ms)
    hold = build_attempt_hold(
        request, attempt, owner, granted.token, record, periods, has_waited=has_waited
    )
    columns = encode_attempt(hold, granted.previous[0], record.completed_by)
    once_rows.replace_records(connection, [attempt.key], columns, record.stored)
    return describe_inheritance(DatabaseMoment(record.now_ms), hold, generation, granted)


def build_attempt_hold(
    request: StoreAcquireRequest,
    attempt: Attempt,
    owner: str | None,
    token: int,
    record: KeyRecord,
    periods: Periods,
    *,
    has_waited: bool,
) -> Hold:
    """Return the hold of a new `once` attempt in its first stage, with what it inherits from the key's `record`."""
    terms, now_ms = Terms(attempt=attempt), record.now_ms
    hold = Hold(token, request.session, request.keys, owner, terms, request.context, now_ms)
    doubts.inherit_closed_key(DatabaseMoment(now_ms), hold, attempt, record.closure)
    verification.set_first_stage(hold, periods, now_ms, has_waited=has_waited)
    return hold


def describe_repeated_grant(connection: Connection, granted: Granted) -> Granted:
    """Rebuild the response to a retried `once` acquire: add the key's in-doubt state and idempotency key version to `granted`."""
    key = granted.keys[0]
    attempt = find_attempt(once_rows.send_attempt_query(connection, granted.token), [key])
    if attempt is None:
        return granted
    generation = first_value(generations.send_generation_query(connection, key))
    return describe_inheritance(attempt.moment, attempt.hold, generation, granted)


def find_attempt(rows: Rows, keys: Sequence[str]) -> HeldAttempt | None:
    """Return the running `once` attempt on one of `keys`, or None. `rows` is the result of `once_rows.send_attempt_query`."""
    own = [each for each in rows if each.key in keys]
    return next(iter(_decode_held_attempts(own, [each.token for each in own])), None)


def _decode_held_attempts(rows: Rows, tokens: Collection[int]) -> list[HeldAttempt]:
    return [
        HeldAttempt(key, each.hold, each.found, each.moment, each.completed_by, each.stored)
        for key, each in once_rows.decode_records(rows, tokens).items()
        if each.hold is not None
    ]


def write_mark(connection: Connection, attempt: HeldAttempt, operation: MarkAttempt) -> None:
    """Store the stage that a running `once` attempt has reported. The caller has validated `operation` with `check_mark_fits`."""
    key, hold, found, moment, completed_by, stored = attempt
    if (doubt := doubts.apply_mark(moment, hold, operation)) is not None:
        if found and found.token == doubt.token and key_rows.is_unfinished(found):
            found = replace(found, resolved=True)
        generations.extend_generations(connection, [key])
    once_rows.replace_records(connection, [key], encode_attempt(hold, found, completed_by), stored)


def end_attempt(
    connection: Connection,
    attempt: HeldAttempt,
    outcome: ReleaseOutcome | None,
    error: str | None,
    ended: Ended = "released",
) -> None:
    """Record that a `once` attempt ended without a result. Its key becomes in doubt or free, or gets its earlier result back."""
    key, hold, found, moment, completed_by, stored = attempt
    hold.error = error
    closure = doubts.find_doubt_after_attempt(moment, hold, ended, outcome)
    if closure is None:
        once_rows.delete_record(connection, key)
    else:
        once_rows.replace_records(connection, [key], encode_closure(closure, completed_by), stored)
    is_unused = outcome == "unused" and found and key_rows.is_unfinished(found)
    if is_unused or doubts.leaves_key_as_found(moment, hold, outcome):
        key_rows.free_keys(connection, {key: found})
    notify_waiters(connection, [key], only_first=False)


def end_attempts_without_outcome(connection: Connection, freed: Sequence[Row[Any]]) -> None:
    """Record the end of any `once` attempts on the `freed` lock rows, after a session close or a release without an outcome."""
    failed = {each.key: each.token for each in freed if each.session == FAILED_FLAG}
    if failed:
        rows = once_rows.send_records_query(connection, list(failed))
        for attempt in _decode_held_attempts(rows, set(failed.values())):
            end_attempt(connection, attempt, None, None)
