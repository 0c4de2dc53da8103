"""The SQL transactions that put back a session and its holds after a loss of data. `stores/reclaiming.py` has the rules.

They run in this order, and each is safe to repeat: `find_missing_hold`, a check for lost data if that has found one,
`restore_session`, and `restore_holds` for each batch.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any, Final, cast

from sqlalchemy import update

from holdfast.stores.pauses import MissingHold
from holdfast.stores.sql.calls import reads, session_calls
from holdfast.stores.sql.connections.pipeline import send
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
    from collections.abc import Iterator, Sequence

    from sqlalchemy import Connection, Row

    from holdfast.stores.base import StoreAcquireRequest
    from holdfast.stores.granted_holds import TrackedHold, TrackedSession
    from holdfast.stores.pauses import Pause
    from holdfast.stores.reclaiming import Reclaim

HOLDS_PER_BATCH: Final = 100
"""The most holds that one transaction puts back."""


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
    """Yield the holds for each call of `restore_holds`. Those in one batch share a key only as members of one group."""
    batch: list[TrackedHold] = []
    uses: dict[str, object] = {}
    for hold in holds:
        wanted = {key: _name_use(hold, key) for key in hold.granted.keys}
        is_rival = any(uses.get(key, use) != use for key, use in wanted.items())
        if is_rival or len(batch) == HOLDS_PER_BATCH:
            yield batch
            batch, uses = [], {}
        batch.append(hold)
        uses |= wanted
    if batch:
        yield batch


def _name_use(hold: TrackedHold, key: str) -> object:
    """Return a value that is equal for the holds that can have `key` together."""
    limit = hold.granted.limit
    return (hold.granted.mode, hold.find_group_token(key)) if limit is None else limit


def restore_holds(connection: Connection, reclaim: Reclaim, client_now: float) -> set[int]:
    """Put back a batch of holds, and return the tokens of those that are lost. `client_now` dates their grants."""
    session = reclaim.session
    payloads = [text for each in reclaim.holds for text in restored_attempts.list_payloads(each)]
    get_dialect(connection).bind_payloads(connection, payloads)
    batch = _Batch(
        connection, session, [key for each in reclaim.holds for key in each.granted.keys]
    )
    # A release that is sent after this line waits for the keys.
    holds = list(filter(reclaim.includes, reclaim.holds))
    lost = forces.find_forced_tokens(connection, session.id, [each.granted.token for each in holds])
    requests = {each: cast("StoreAcquireRequest", convert_acquire(each.acquire)) for each in holds}
    request_ids = [each.request_id for each in requests.values()]
    stored = outcomes.read_requests(connection, session.id, request_ids)
    for hold, request in requests.items():
        token = hold.granted.token
        if token in lost or not batch.may_restore(hold):
            lost.add(token)
            continue
        granted_ms = batch.now_ms - int((client_now - hold.sent_at) * MS_PER_SECOND)
        owner = session.owner if request.owner is None else request.owner
        _restore_request(connection, request, hold, stored.get(request.request_id))
        batch.restore(hold, owner, HoldDetails(token, granted_ms, request.context))
    batch.confirm_groups()
    return lost


class _Batch:
    """The locked keys of one transaction, and what it has put back on them."""

    def __init__(
        self, connection: Connection, session: TrackedSession, keys: Sequence[str]
    ) -> None:
        self._connection = connection
        self._session = session
        self._rows = key_rows.lock_many_rows(connection, keys)
        send(connection, LOCK_SESSION, {"a_session": session.id})
        live = key_rows.require_live_session(session_calls.read_session(connection, session.id))
        self.now_ms: Final[int] = live.now
        self._keys = attempts.read_locked_keys(connection, self._rows)
        members = shares.list_memberships(connection, session.id) if self._keys.groups else []
        self._memberships = {(each.token, each.key) for each in members}
        self._joined: dict[str, str] = {}
        """The id of the group that has each key of the restored shared holds."""
        self._added = Counter[str]()

    def _is_present(self, hold: TrackedHold, key: str) -> bool:
        token, row = hold.granted.token, self._rows[key]
        if hold.granted.mode == "shared":
            return (token, key) in self._memberships
        return key not in self._keys.free and (row.session, row.token) == (self._session.id, token)

    def may_restore(self, hold: TrackedHold) -> bool:
        """Return whether a hold still has each of its keys, or may have it again."""
        pause = _find_running_pause(self._connection, self.now_ms)
        absent = [key for key in hold.granted.keys if not self._is_present(hold, key)]
        return all(pause and not self._has_later_holder(hold, key, pause) for key in absent)

    def _has_later_holder(self, hold: TrackedHold, key: str, pause: Pause) -> bool:
        token, limit = hold.granted.token, hold.granted.limit
        record = self._keys.records.get(key)
        if record and record.closure and record.closure.token > token:
            return True
        if (group := self._keys.groups.get(key)) is not None:
            newest = max(each.last_token for each in group.leases)
            has_room = limit is None or group.size + self._added[key] < limit
            may_join = _is_own_group(group, hold) and (has_room or pause.follows(newest))
            return newest > token and not may_join
        if key not in self._keys.free:
            return bool(self._rows[key].token > token)
        last = self._keys.free[key]
        if last is None or last.token < token:
            return False
        if last.token == token:
            return last.ended != "expired" or last.resolved
        was_in_own_group = hold.granted.mode == "shared" and pause.follows(last.token)
        return not was_in_own_group

    def restore(self, hold: TrackedHold, owner: str | None, details: HoldDetails) -> None:
        """Write a hold for which `may_restore` is true."""
        connection, keys = self._connection, hold.granted.keys
        if (attempt := hold.acquire.terms.attempt) is not None:
            record = self._keys.records.get(attempt.key) or KeyRecord(attempt.key, self.now_ms)
            restored_attempts.restore_attempt(
                connection, hold, attempt, owner, record, details.granted_ms
            )
        if hold.granted.mode == "exclusive":
            for key in keys:
                self._end_earlier_group(key)
            key_rows.grant_keys(connection, keys, self._session.id, owner, details)
            return
        for key in keys:
            if key not in self._joined:
                self._joined[key] = self._find_or_restart_group(hold, key, details.granted_ms)
            if not self._is_present(hold, key):
                shares.insert_member(
                    connection, key, self._joined[key], self._session.id, owner, details
                )
                self._added[key] += 1

    def _find_or_restart_group(self, hold: TrackedHold, key: str, granted_ms: int) -> str:
        group = self._keys.groups.get(key)
        if group is not None and _is_own_group(group, hold):
            return group.id
        self._end_earlier_group(key)
        granted = hold.granted
        previous = granted.previous[granted.keys.index(key)]
        details = HoldDetails(hold.find_group_token(key), granted_ms, None, granted.limit, previous)
        return groups.restart_group(self._connection, key, details, self._session.ttl_ms)

    def _end_earlier_group(self, key: str) -> None:
        if (group := self._keys.groups.get(key)) is not None:
            members = shares.list_members(self._connection, group.id)
            groups.remove_members(self._connection, group, members, group.details.previous)

    def confirm_groups(self) -> None:
        """Make the groups of the restored holds last as long as their session, and accept new members. Call this last."""
        groups.raise_deadlines(self._connection, self._joined.values(), self._session.ttl_ms)
        if (pause := pause_rows.get_checked_pause(self._connection)) is not None:
            groups.confirm_groups(self._connection, self._joined.values(), pause.token)


def _is_own_group(group: groups.Group, hold: TrackedHold) -> bool:
    granted = hold.granted
    if granted.mode != "shared" or group.details.limit != granted.limit:
        return False
    return granted.limit is not None or group.details.token == hold.find_group_token(group.key)


def _restore_request(
    connection: Connection, request: StoreAcquireRequest, hold: TrackedHold, stored: Row[Any] | None
) -> None:
    """Store the grant as the outcome of its request, which the store may lack, or still show as waiting."""
    granted = hold.granted
    is_shared = granted.mode == "shared"
    fences = [hold.find_group_token(key) for key in granted.keys if is_shared]
    row = {"token": granted.token, "outcome": outcomes.encode_grant(granted, fences)}
    if stored is None:
        outcomes.insert_request(connection, request, outcomes.RESTORED, **row)
    elif stored.state == "waiting":
        waiter = outcomes.Waiter(request.session, request.request_id, request.keys, stored.number)
        outcomes.end_wait(connection, waiter, outcomes.RESTORED, **row)
    else:
        return
    outcomes.confirm_restored_grant(connection, request, **row)
