"""The SQL transactions that open, renew and close sessions.

Invariant: a session ends once. A renewal and an end of the same session lock its row, so the second one sees what the first has
committed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NoReturn

from sqlalchemy import case, delete, select, update

from holdfast.stores.base import Refusal, session_gone_refusal
from holdfast.stores.sql.calls.attempts import end_attempts_without_outcome
from holdfast.stores.sql.connections.pipeline import Rows, first_row, send
from holdfast.stores.sql.dialects import get_dialect
from holdfast.stores.sql.rows import groups, key_rows, shares
from holdfast.stores.sql.rows.access import can_use
from holdfast.stores.sql.rows.key_rows import notify_waiters
from holdfast.stores.sql.rows.statements import IS_SESSION_ALIVE, SELECT_SESSIONS
from holdfast.stores.sql.schema.tables import locks, now_ms, queue, records, requests, sessions
from holdfast.wire import Code

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from sqlalchemy import Connection, Row


def open_session(connection: Connection, session: str, ttl_ms: int, owner: str | None) -> int:
    """Open a session, idempotently, and return the milliseconds left of its lease."""
    row = {"id": session, "ttl_ms": ttl_ms, "owner": owner, "settled": -1}
    connection.execute(
        get_dialect(connection).build_upsert(sessions, {**row, "deadline_ms": now_ms() + ttl_ms})
    )
    found = require_live_session(read_session(connection, session))
    if found.ttl_ms != ttl_ms:
        raise Refusal(
            Code.CONFLICT, f"the session is already open with ttl_ms={found.ttl_ms}", field="ttl_ms"
        )
    return int(found.deadline_ms - found.now)


def renew_session(connection: Connection, session: str) -> int:
    """Restart the lease of a session and return the milliseconds left.

    The update is one statement, so it waits for any transaction that is ending the session and then sees that end.
    """
    renewed_ms = now_ms() + sessions.c.ttl_ms
    # MySQL reads its clock before it waits for the row, so a later renewal may have overtaken this one. A deadline that is
    # further ahead than a TTL shows instead that the clock was set back.
    is_overtaken = sessions.c.deadline_ms.between(renewed_ms, renewed_ms + sessions.c.ttl_ms)
    statement = (
        update(sessions)
        .where(sessions.c.id == session, IS_SESSION_ALIVE)
        .values(deadline_ms=case((is_overtaken, sessions.c.deadline_ms), else_=renewed_ms))
    )
    get_dialect(connection).require_writable(connection)
    query = select(sessions.c.ttl_ms).where(sessions.c.id == session)
    if connection.execute(statement).rowcount == 0:
        # A MySQL connection that an engine has opened may not count a row that was renewed in the same millisecond.
        query = query.with_only_columns(sessions.c.deadline_ms - now_ms()).where(IS_SESSION_ALIVE)
    if (left_ms := connection.scalar(query)) is None:
        _raise_session_gone(connection, session)
    return int(left_ms)


def renew_groups(connection: Connection, session: str, left_ms: int) -> bool:
    """Make the groups of a session last as long as its lease, in the transaction that has renewed it. Return whether it has any."""
    group_ids = {each.group_id for each in shares.list_memberships(connection, session)}
    groups.raise_deadlines(connection, group_ids, left_ms)
    return bool(group_ids)


def find_lost_holds(
    connection: Connection, session: str, granted: Mapping[int, Sequence[str]]
) -> set[int]:
    """Return the granted tokens for which the database no longer has all keys held."""
    if not granted:
        return set()
    # Released rows keep their session, so without the tokens this would read every key that the session has had.
    lasting = select(locks.c.token, locks.c.key).where(
        locks.c.session == session, locks.c.token.in_(granted), locks.c.ended.is_(None)
    )
    held = {(int(each.token), each.key) for each in connection.execute(lasting)}
    if len(held) < sum(map(len, granted.values())):
        held |= {(each.token, each.key) for each in shares.list_memberships(connection, session)}
    return {
        token for token, keys in granted.items() if any((token, key) not in held for key in keys)
    }


def expire_session(connection: Connection, session: str) -> None:
    """Mark a session as expired, which ends its holds uncleanly."""
    connection.execute(update(sessions).where(sessions.c.id == session).values(ended="expired"))


def close_session(connection: Connection, session: str) -> list[int]:
    """Close a session, remove its waiters, and return the tokens that were released."""
    memberships = shares.list_memberships(connection, session)
    locked_rows = _lock_keys_of_member(connection, session, memberships)
    has_records = bool(can_use(connection, records))
    freed = get_dialect(connection).release_holds(
        connection, session, None, has_records=has_records
    )
    end_attempts_without_outcome(connection, freed)
    if left := connection.scalars(select(queue.c.key).where(queue.c.session == session)).all():
        connection.execute(delete(queue).where(queue.c.session == session))
    changed = {each.key for each in freed} | set(left)
    ended = connection.execute(
        update(sessions)
        .where(sessions.c.id == session, IS_SESSION_ALIVE)
        .values(ended="released", deadline_ms=now_ms())
    )
    if ended.rowcount == 0:
        found = read_session(connection, session)
        if found is None or found.ended != "released":
            _raise_session_gone(connection, session)
    connection.execute(delete(requests).where(requests.c.session == session))
    notify_waiters(connection, changed)
    groups.remove_lost_members(connection, locked_rows)
    return sorted({int(each.token) for each in (*freed, *memberships)})


def _lock_keys_of_member(
    connection: Connection, session: str, memberships: Sequence[Row[Any]]
) -> dict[str, Row[Any]]:
    """If a session has shared holds, lock their keys together with its exclusive ones, so that all are locked in their order."""
    if not memberships:
        return {}
    exclusive = select(locks.c.key).where(locks.c.session == session, locks.c.ended.is_(None))
    keys = [*connection.scalars(exclusive), *(each.key for each in memberships)]
    return key_rows.lock_many_rows(connection, keys)


def read_session(connection: Connection, session: str) -> Row[Any] | None:
    """Return the row of a session with the database's current time, or None."""
    return first_row(send_session_query(connection, session))


def send_session_query(connection: Connection, session: str) -> Rows:
    """Query the row of `session` and the database's time. In pipeline mode, the query may be deferred until its result is read."""
    return send(connection, SELECT_SESSIONS, {"some_sessions": [session]})


def require_live_session(session: Row[Any] | None) -> Row[Any]:
    """Return a session's row, or raise `Refusal` if the session is unknown or has ended."""
    if session is None:
        raise session_gone_refusal(None)
    if session.ended is not None or session.deadline_ms <= session.now:
        raise session_gone_refusal(session.ended or "expired")
    return session


def _raise_session_gone(connection: Connection, session: str) -> NoReturn:
    found = read_session(connection, session)
    raise session_gone_refusal(None if found is None else found.ended or "expired")
