"""Access to the `holdfast_locks` table: row locking and the last hold of each key.

`schema/holder_codec.py` has the encoding of a last hold.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import update

from holdfast.stores.base import Refusal, overloaded_refusal, session_gone_refusal
from holdfast.stores.sql.connections.pipeline import send
from holdfast.stores.sql.dialect import get_dialect
from holdfast.stores.sql.rows.details import HoldDetails, describe_holder, encode_details
from holdfast.stores.sql.schema.holder_codec import decode_last_hold, encode_last_hold
from holdfast.stores.sql.schema.statements import (
    GRANT_KEYS,
    LOCK_HELD_KEYS,
    SELECT_SESSIONS,
    SET_LAST_HOLD,
)
from holdfast.stores.sql.schema.tables import now_ms, sessions
from holdfast.table.outcomes import UNCLEAN, Previous

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from sqlalchemy import Connection, Row

    from holdfast.protocol.views import HolderView
    from holdfast.stores.sql.connections.pipeline import Rows
    from holdfast.table.outcomes import Ended

CHANGED_KEYS: Final = "holdfast_changed_keys"
"""The name in `Connection.info` of the keys whose waiters in this process are woken after the commit."""


class SessionOverdue(Refusal):
    """The caller's session is past its deadline. That is not final yet, because a renewal that was in time may be about to commit.

    `Database.transact` decides it with `expire_if_overdue`, and repeats the call.
    """

    def __init__(self, session: str) -> None:
        expired = session_gone_refusal("expired")
        super().__init__(expired.code, expired.detail, **expired.extra)
        self.session = session


def require_live_session(session: Row[Any] | None) -> Row[Any]:
    """Return a session's row, or raise `Refusal` if the session is unknown or has ended."""
    if session is None:
        raise session_gone_refusal(None)
    if session.ended is not None:
        raise session_gone_refusal(session.ended)
    if session.deadline_ms <= session.now:
        raise SessionOverdue(session.id)
    return session


def require_locked_rows(rows: Rows, keys: Iterable[str]) -> dict[str, Row[Any]]:
    """Return by key the `rows` that were read after the rows of `keys` were created or locked. Raise `Refusal` if one is missing.

    A missing row is not a free key. MariaDB unlocks a row that a transaction has inserted just before it shows that commit:

        time 0  the first acquire of a key inserts its row, grants it, and commits; the server's thread is paused in between
        time 1  a second acquire finds the row and locks it, but its queries see nothing of the first one
        time 2  if it went on, it would grant the key too

    A commit becomes visible as a whole. So once the row is there, later queries also see the key's record, waiters and group.
    """
    found = {each.key: each for each in rows}
    for key in keys:
        if key not in found:
            raise overloaded_refusal(f"another transaction on {key!r} is still committing; retry")
    return found


def create_and_lock_rows(connection: Connection, keys: Sequence[str]) -> dict[str, Row[Any]]:
    """Create the missing rows of the keys, and lock all of them until the transaction ends."""
    return require_locked_rows(get_dialect(connection).send_row_locks(connection, keys), keys)


def lock_held_rows(connection: Connection, keys: Sequence[str]) -> dict[str, Row[Any]]:
    """Lock the rows of keys without rewriting them. The caller must change nothing for a key that it then finds free."""
    return {each.key: each for each in send(connection, LOCK_HELD_KEYS, {"some_keys": keys})}


def lock_many_rows(connection: Connection, keys: Iterable[str]) -> dict[str, Row[Any]]:
    """Do what `create_and_lock_rows` does, for more keys than one acquire can have."""
    ordered = sorted(set(keys))
    return require_locked_rows(get_dialect(connection).lock_many_rows(connection, ordered), ordered)


def read_holds_and_expire_sessions(
    connection: Connection, rows: Mapping[str, Row[Any]]
) -> tuple[list[HolderView], dict[str, Previous | None]]:
    """Return the holders of the locked rows, and the last hold of each free key. End sessions that are past their deadline."""
    holding = {"some_sessions": list({each.session for each in rows.values() if not each.ended})}
    found = {}
    if holding["some_sessions"]:
        found = {each.id: each for each in send(connection, SELECT_SESSIONS, holding)}
        past = [
            each for each in found.values() if each.ended is None and each.deadline_ms <= each.now
        ]
        for each in past:
            expire_if_overdue(connection, each.id)
        if past:  # one may have been renewed just now
            found = {each.id: each for each in send(connection, SELECT_SESSIONS, holding)}
    holders: dict[int, HolderView] = {}
    free: dict[str, Previous | None] = {}
    for key, row in rows.items():
        session = found.get(row.session)
        ended: Ended | None = row.ended or ("expired" if session is None else session.ended)
        if ended is not None or session is None:
            free[key] = decode_last_hold(row.token, ended, row.session)
        else:
            holders[row.token] = describe_holder(row, session.deadline_ms, session.now)
    return list(holders.values()), free


def expire_if_overdue(connection: Connection, session: str) -> None:
    """End the session if it is still past its deadline when this statement has locked its row."""
    connection.execute(
        update(sessions)
        .where(
            sessions.c.id == session, sessions.c.ended.is_(None), sessions.c.deadline_ms <= now_ms()
        )
        .values(ended="expired")
    )


def grant_keys(
    connection: Connection,
    keys: Sequence[str],
    session: str,
    owner: str | None,
    details: HoldDetails,
) -> None:
    """Make `session` the exclusive holder of the locked `keys`."""
    hold = {"some_keys": keys, "a_session": session, "an_owner": owner, "a_token": details.token}
    send(connection, GRANT_KEYS, {**hold, "details": encode_details(details)})


def free_keys(connection: Connection, holds: Mapping[str, Previous | None]) -> None:
    """Mark each key in `holds` as free, and store its value as the key's previous holder. The caller must have locked the rows."""
    for key, hold in holds.items():
        token, ended, session = encode_last_hold(hold)
        values = {"a_key": key, "a_token": token, "an_end": ended, "details": session}
        send(connection, SET_LAST_HOLD, values)


def notify_waiters(connection: Connection, keys: Iterable[str], *, only_first: bool = True) -> None:
    """Wake the first waiter of each key when this transaction commits, or all waiters if a changed record may refuse them."""
    if names := list(keys):
        get_dialect(connection).notify_waiters(connection, names, only_first=only_first)
        connection.info.setdefault(CHANGED_KEYS, []).extend(names)


def is_unfinished(hold: Previous) -> bool:
    """Return whether the hold failed, expired or was forced, so that its work may be half done."""
    return hold.failed or hold.ended in UNCLEAN
