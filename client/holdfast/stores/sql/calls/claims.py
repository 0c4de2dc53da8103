"""The SQL transactions with which a session lists its holds and waits, and drops a revived wait (`sessions/revivals.py`)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import func, select

from holdfast.protocol.claims import Claims, HoldClaim, WaitClaim
from holdfast.stores.sql.connections.pipeline import send
from holdfast.stores.sql.dialect import get_dialect
from holdfast.stores.sql.rows import key_rows, shares
from holdfast.stores.sql.schema.statements import DEQUEUE
from holdfast.stores.sql.schema.tables import locks, queue, requests, sessions

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from sqlalchemy import Connection, Row, Select

    from holdfast.protocol.claims import ListClaimsBody

TOKENS_PER_QUERY: Final = 1_000


def list_claims(connection: Connection, asked: ListClaimsBody, in_use: Collection[int]) -> Claims:
    """Return a session's waits and shared holds, and the exclusive holds that are `asked` for. Omit the tokens `in_use`.

    The requests are read last. So one that is not among them was acknowledged before the client gets this answer.
    """
    session = asked.session
    is_recent = locks.c.session == session, locks.c.token > asked.after
    newest_token = connection.scalar(select(func.max(locks.c.token)).where(*is_recent))
    lasting = select(locks.c.token, locks.c.key).where(locks.c.ended.is_(None))
    held = {(each.token, each.key) for each in shares.list_memberships(connection, session)}
    if newest_token is not None:
        held |= {(each.token, each.key) for each in connection.execute(lasting.where(*is_recent))}
    for first in range(0, len(asked.tokens), TOKENS_PER_QUERY):
        tokens = asked.tokens[first : first + TOKENS_PER_QUERY]
        held |= get_dialect(connection).read_held_keys(connection, session, tokens)
    waiting = select(queue.c.number, queue.c.key).where(queue.c.session == session)

    held_keys = _choose_keys([(token, key) for token, key in held if token not in in_use])
    awaited_keys = _choose_keys([(each.number, each.key) for each in connection.execute(waiting)])
    unacknowledged = (
        _list_unacknowledged_requests(connection, session) if held_keys or awaited_keys else []
    )
    by_token = {each.token: each.request_id for each in unacknowledged}
    by_number = {each.number: each.request_id for each in unacknowledged}
    return Claims(
        [HoldClaim(key, by_token.get(token), token) for token, key in held_keys.items()],
        [WaitClaim(key, by_number.get(number), number) for number, key in awaited_keys.items()],
        newest_token or asked.after,
    )


def _choose_keys(rows: list[tuple[int, str]]) -> dict[int, str]:
    """Return the first key of each token or number in `rows`."""
    return dict(sorted(rows, reverse=True))


def _list_unacknowledged_requests(connection: Connection, session: str) -> Sequence[Row[Any]]:
    settled = select(sessions.c.settled).where(sessions.c.id == session).scalar_subquery()
    unacknowledged: Select[Any] = select(
        requests.c.request_id, requests.c.token, requests.c.number
    ).where(requests.c.session == session, requests.c.request_id > settled)
    return connection.execute(unacknowledged).all()


def drop_wait(connection: Connection, session: str, number: int) -> None:
    """Remove the waiter `number` of `session` from its queues, if it is still there, and wake the waiters behind it."""
    places = connection.execute(
        select(queue.c.key, queue.c.session).where(queue.c.number == number)
    )
    if keys := sorted(each.key for each in places if each.session == session):
        key_rows.create_and_lock_rows(connection, keys)
        send(connection, DEQUEUE, {"some_keys": keys, "a_number": number})
        key_rows.notify_waiters(connection, keys)
