"""The SQL transactions that open, renew and close sessions.

Invariant: a session ends once. A renewal and an end of the same session lock its row, so the second one sees what the first has
committed.

Whatever extends a session's lease must first raise the deadlines of its groups, with `renew_groups`. A writer that sees no
members reads only a group's deadline, and would otherwise take a key from a live reader (`rows/groups.py`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

from sqlalchemy import bindparam, delete, select, update

from holdfast.stores.base import Refusal, session_gone_refusal
from holdfast.stores.sql.connections.pipeline import Rows, first_row, send
from holdfast.stores.sql.dialect import get_dialect
from holdfast.stores.sql.rows import groups, key_rows, shares
from holdfast.stores.sql.rows.attempts import end_attempts_without_outcome
from holdfast.stores.sql.rows.key_rows import SessionOverdue, notify_waiters, require_live_session
from holdfast.stores.sql.schema.statements import IS_SESSION_ALIVE, LOCK_SESSION, SELECT_SESSION
from holdfast.stores.sql.schema.tables import locks, now_ms, queue, requests, sessions
from holdfast.wire import Code

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from sqlalchemy import Connection, Row

_RENEW_IF_ALIVE: Final = (
    update(sessions)
    .where(sessions.c.id == bindparam("a_session"), IS_SESSION_ALIVE)
    .values(deadline_ms=bindparam("a_deadline_ms"))
)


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


class Renewal(NamedTuple):
    """A renewal to `deadline_ms` that may still be queued. `rows` has the session as the renewal leaves it."""

    deadline_ms: int
    rows: Rows

    def confirm(self) -> int:
        """Return the milliseconds of the new lease, or raise `Refusal` if the old one ran out first. Call this after the commit."""
        (session,) = self.rows
        if session.deadline_ms != self.deadline_ms:
            raise session_gone_refusal("expired")
        return int(session.ttl_ms)


def renew_session(connection: Connection, session: str) -> Renewal:
    """Restart the lease of a session and of its groups. The transaction should read nothing after this (`rows/groups.py`).

    The session is renewed last, and only if its old lease still lasts. That proves that none of its groups has run out:

        time 0   a renewal finds its session alive, and its process is paused
        time 1   the deadline of its group passes; a writer that sees no members ends the group, and takes the key
        time 2   the renewal goes on, and must fail
    """
    send(connection, LOCK_SESSION, {"a_session": session})
    found = require_live_session(read_session(connection, session))
    renew_groups(connection, session, found.ttl_ms)
    deadline_ms = found.now + found.ttl_ms
    send(connection, _RENEW_IF_ALIVE, {"a_session": session, "a_deadline_ms": deadline_ms})
    return Renewal(deadline_ms, send_session_query(connection, session))


def renew_groups(connection: Connection, session: str, lease_ms: int) -> None:
    """Make the groups in which the locked `session` has a member last for `lease_ms`."""
    group_ids = {each.group_id for each in shares.list_memberships(connection, session)}
    groups.raise_deadlines(connection, group_ids, lease_ms)


def find_lost_holds(
    connection: Connection, session: str, granted: Mapping[int, Sequence[str]]
) -> set[int]:
    """Return the granted tokens for which the database no longer has all keys held."""
    if not granted:
        return set()
    held = get_dialect(connection).read_held_keys(connection, session, granted)
    if len(held) < sum(map(len, granted.values())):
        held |= {(each.token, each.key) for each in shares.list_memberships(connection, session)}
    return {
        token for token, keys in granted.items() if any((token, key) not in held for key in keys)
    }


def close_session(connection: Connection, session: str) -> list[int]:
    """Close a session, remove its waiters, and return the tokens that were released."""
    memberships = shares.list_memberships(connection, session)
    locked_rows = _lock_keys_of_member(connection, session, memberships)
    freed = get_dialect(connection).release_holds(connection, session, None)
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
            require_live_session(found)
            raise SessionOverdue(session)  # it was, until a renewal committed just now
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
    """Query the row of `session` and the database's time. With a pipeline, the query may be deferred until its result is read."""
    return send(connection, SELECT_SESSION, {"a_session": session})
