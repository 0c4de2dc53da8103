"""The SQL transactions that put back a session and its holds after a loss of data. `stores/reclaiming.py` has the rules.

They run in this order, and each is safe to repeat: `find_missing_hold`, a check for lost data if that has found one,
`restore_session`, and `restore_holds` for each batch.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from sqlalchemy import update

from holdfast.stores.pauses import MissingHold
from holdfast.stores.sql.calls import reads, session_calls
from holdfast.stores.sql.connections.pipeline import first_row, send
from holdfast.stores.sql.dialect import get_dialect
from holdfast.stores.sql.rows import (
    attempts,
    forces,
    groups,
    key_rows,
    outcomes,
    pause_rows,
    periods,
    restored_attempts,
    shares,
)
from holdfast.stores.sql.rows.details import HoldDetails
from holdfast.stores.sql.rows.once_codec import KeyRecord
from holdfast.stores.sql.schema.statements import LOCK_SESSION
from holdfast.stores.sql.schema.tables import now_ms, sessions
from holdfast.stores.transport import convert_acquire
from holdfast.wire import MS_PER_SECOND

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from sqlalchemy import Connection, Row

    from holdfast.stores.base import StoreAcquireRequest
    from holdfast.stores.granted_holds import TrackedHold, TrackedSession
    from holdfast.stores.pauses import Pause
    from holdfast.stores.reclaiming import Reclaim
    from holdfast.table.outcomes import Granted

HOLDS_PER_BATCH: Final = 100
"""The most exclusive holds in one transaction. A shared hold has its own, because it changes the group that the next one joins."""


def find_missing_hold(connection: Connection, request: Reclaim) -> MissingHold | None:
    """Return the evidence of a loss in `request` if it starts a pause."""
    get_dialect(connection).require_writable(connection)
    _, now = periods.read_periods(connection)  # the checked pause is the latest if this succeeds
    session = request.session
    row = session_calls.read_session(connection, session.id)
    if row is None:
        tokens = {session.newest_token}
    elif request.is_evidence and row.ended is None and row.deadline_ms > now:
        tokens = {each.granted.token for each in request.holds}
        tokens -= forces.find_forced_tokens(connection, session.id, tokens)
    else:
        return None
    missing = MissingHold(max(tokens, default=0), session.owner)
    pause = pause_rows.get_checked_pause(connection)
    return None if not tokens or (pause and pause.covers(missing, now)) else missing


def restore_session(connection: Connection, session: TrackedSession) -> int:
    """In a pause, give a session a whole lease, even if it is missing or has expired. Return the latest pause's token, or 0.

    Raises:
        Refusal: The session is missing or has ended, and no pause is running.
    """
    dialect = get_dialect(connection)
    if _find_running_pause(connection, reads.read_clock_ms(connection)) is not None:
        dialect.raise_token_floor(connection, session.newest_token)
        lease = {"deadline_ms": now_ms() + session.ttl_ms, "ended": None}
        row = {"id": session.id, "ttl_ms": session.ttl_ms, "owner": session.owner, "settled": -1}
        connection.execute(dialect.build_upsert(sessions, row | lease))
        is_open = sessions.c.id == session.id, sessions.c.ended.is_distinct_from("released")
        connection.execute(update(sessions).where(*is_open).values(lease))
        session_calls.renew_groups(connection, session.id, session.ttl_ms)
    key_rows.require_live_session(session_calls.read_session(connection, session.id))
    pause = pause_rows.get_checked_pause(connection)
    return 0 if pause is None else pause.token


def _find_running_pause(connection: Connection, now: int) -> Pause | None:
    pause = pause_rows.get_checked_pause(connection)
    return pause if pause is not None and pause.measure_left_ms(now) else None


def split_into_batches(holds: Sequence[TrackedHold]) -> Iterator[Sequence[TrackedHold]]:
    """Yield the holds for each call of `restore_holds`."""
    exclusive = [each for each in holds if each.granted.mode == "exclusive"]
    for first in range(0, len(exclusive), HOLDS_PER_BATCH):
        yield exclusive[first : first + HOLDS_PER_BATCH]
    yield from ([each] for each in holds if each.granted.mode == "shared")


class _Batch(NamedTuple):
    """What a transaction has read: the locked `rows`, the state of their `keys`, the live `session`, and the running `pause`."""

    rows: Mapping[str, Row[Any]]
    keys: attempts.LockedKeys
    session: Row[Any]
    pause: Pause | None


def restore_holds(connection: Connection, reclaim: Reclaim, client_now: float) -> set[int]:
    """Put back a batch of holds, and return the tokens of those that are lost. `client_now` dates their grants."""
    session, holds = reclaim.session, reclaim.holds
    payloads = [payload for each in holds for payload in restored_attempts.list_payloads(each)]
    get_dialect(connection).bind_payloads(connection, payloads)
    rows = key_rows.lock_many_rows(connection, [key for each in holds for key in each.granted.keys])
    send(connection, LOCK_SESSION, {"a_session": session.id})
    live = key_rows.require_live_session(session_calls.read_session(connection, session.id))
    keys = attempts.read_locked_keys(connection, rows)
    batch = _Batch(rows, keys, live, _find_running_pause(connection, live.now))
    holds = list(filter(reclaim.includes, holds))  # a release that is sent later waits for the keys
    lost = forces.find_forced_tokens(connection, session.id, [each.granted.token for each in holds])
    stored_requests = [
        outcomes.send_request_query(connection, session.id, cast("int", each.acquire.request_id))
        for each in holds
    ]
    for hold, stored in zip(holds, list(map(first_row, stored_requests)), strict=True):
        granted = hold.granted
        absent = _list_absent_keys(connection, batch, granted)
        if granted.token in lost or not all(_may_return(batch, hold, key) for key in absent):
            lost.add(granted.token)
            continue
        request = cast("StoreAcquireRequest", convert_acquire(hold.acquire))
        owner = session.owner if request.owner is None else request.owner
        granted_ms = live.now - int((client_now - hold.sent_at) * MS_PER_SECOND)
        _restore_request(connection, request, hold, cast("Row[Any]", stored))
        if (attempt := request.attempt) is not None:
            record = keys.records.get(attempt.key) or KeyRecord(attempt.key, live.now)
            restored_attempts.restore_attempt(connection, hold, attempt, owner, record, granted_ms)
        details = HoldDetails(granted.token, granted_ms, request.context)
        _occupy_keys(connection, batch, hold, absent, owner, details)
        if granted.mode == "shared" and (checked := pause_rows.get_checked_pause(connection)):
            members = shares.list_memberships(connection, session.id, granted.token)
            groups.confirm_groups(connection, [each.group_id for each in members], checked.token)
    return lost


def _list_absent_keys(connection: Connection, batch: _Batch, granted: Granted) -> list[str]:
    if granted.mode == "shared":
        members = shares.list_memberships(connection, granted.session, granted.token)
        present = {each.key for each in members}
    else:
        hold = granted.session, granted.token
        held = [key for key in granted.keys if key not in batch.keys.free]
        present = {key for key in held if (batch.rows[key].session, batch.rows[key].token) == hold}
    return [key for key in granted.keys if key not in present]


def _may_return(batch: _Batch, hold: TrackedHold, key: str) -> bool:
    """Return whether a hold may have `key` again, which shows no later holder then."""
    pause, granted, token = batch.pause, hold.granted, hold.granted.token
    record = batch.keys.records.get(key)
    if pause is None or (record and record.closure and record.closure.token > token):
        return False
    if (group := batch.keys.groups.get(key)) is not None:
        newest = max(each.last_token for each in group.leases)
        has_room = granted.limit is None or group.size < granted.limit or _predates(newest, pause)
        return newest < token or (_is_own_group(group, hold) and has_room)
    if key not in batch.keys.free:
        return bool(batch.rows[key].token <= token)
    last = batch.keys.free[key]
    if last is None or last.token < token:
        return True
    if last.token == token:
        return last.ended == "expired" and not last.resolved
    return granted.mode == "shared" and _predates(last.token, pause)  # a later member of its group


def _predates(token: int, pause: Pause) -> bool:
    """Return whether the hold `token` was certainly granted before the loss that has started `pause`."""
    return token < pause.token and not pause.is_late


def _is_own_group(group: groups.Group, hold: TrackedHold) -> bool:
    granted = hold.granted
    if granted.mode != "shared" or group.details.limit != granted.limit:
        return False
    return granted.limit is not None or group.details.token == hold.find_group_token(group.key)


def _restore_request(
    connection: Connection, request: StoreAcquireRequest, hold: TrackedHold, stored: Row[Any]
) -> None:
    """Store the grant as the outcome of its request, which the store may lack, or still show as waiting."""
    granted = hold.granted
    is_shared = granted.mode == "shared"
    fences = [hold.find_group_token(key) for key in granted.keys if is_shared]
    row = {"token": granted.token, "outcome": outcomes.encode_grant(granted, fences)}
    if stored.state is None:
        outcomes.insert_request(connection, request, "granted", **row)
    elif stored.state == "waiting":
        waiter = outcomes.Waiter(request.session, request.request_id, request.keys, stored.number)
        outcomes.end_wait(connection, waiter, "granted", **row)


def _occupy_keys(
    connection: Connection,
    batch: _Batch,
    hold: TrackedHold,
    keys: Sequence[str],
    owner: str | None,
    details: HoldDetails,
) -> None:
    """Give `keys` to a hold. A group that it does not belong to is an earlier one, and ends."""
    granted, own_groups = hold.granted, {}
    for key in keys:
        if (group := batch.keys.groups.get(key)) is None:
            continue
        if _is_own_group(group, hold):
            own_groups[key] = group
        else:
            members = shares.list_members(connection, group.id)
            groups.remove_members(connection, group, members, group.details.previous)
    if granted.mode == "exclusive":
        if keys:
            key_rows.grant_keys(connection, keys, granted.session, owner, details)
        return
    for key in keys:
        previous = granted.previous[granted.keys.index(key)]
        start = HoldDetails(
            hold.find_group_token(key), details.granted_ms, None, granted.limit, previous
        )
        group_id = groups.restore_group(
            connection, key, own_groups.get(key), start, batch.session.ttl_ms
        )
        shares.insert_member(connection, key, group_id, granted.session, owner, details)
