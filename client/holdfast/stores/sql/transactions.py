"""The SQL transactions for acquire and cancel.

How there is one holder at a time (PostgreSQL; on SQLite every transaction locks the whole file):
* An acquire first locks the rows of its keys, in the order of the keys, and creates missing ones. The unique key decides which of
  two transactions is first. The second one then reads, in new statements, what the first has committed.
* A hold whose session is past its deadline may be taken over only after that session was ENDED in the same transaction.
  Otherwise:

      time 0   the holder's renewal reads the clock: still in time
      time 1   another acquire reads the old deadline: past
      time 2   the renewal commits, and the other one takes the lock: two holders

  With the update at time 1, either the acquire waits for the row that the renewal has locked, sees the new deadline, and does not
take the lock; or it is first, and the renewal finds its session ended.
* Locks are taken in the order key rows, session rows, request rows, so that there is no deadlock.

A refusal that must be stored is returned (and committed); one that is raised is rolled back.
"""

from __future__ import annotations

import json
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from sqlalchemy import and_, delete, func, insert, select, update

from holdfast.stores.base import (
    PREVIOUS_REMEMBERED,
    SETTLED,
    Ask,
    Granted,
    HolderView,
    Refusal,
    held,
    request_conflict,
    waited_in_vain,
)
from holdfast.stores.sql import endings, key_rows, outcomes, records
from holdfast.stores.sql.migration import require_records
from holdfast.stores.sql.notify import wake
from holdfast.stores.sql.schema import locks, now_ms, queue, requests, sessions
from holdfast.stores.sql.statements import (
    KNOWN,
    NEXT,
    TAKE,
    TAKE_ONE,
    WAITERS,
    WAITERS_BEFORE,
    is_alive,
)
from holdfast.stores.waiting import Queued

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from sqlalchemy import Connection, Row

    from holdfast.results.locks import Previous

# -- acquire


def acquire(connection: Connection, ask: Ask, first: bool) -> Granted | Queued | Refusal:
    """Grant, queue or refuse an acquire in one transaction.

    `first` marks a new call from the client, which may extend the wait, as opposed to a poll.
    """
    if ask.attempt is not None:
        require_records(connection)
    known = outcomes.read_request(connection, ask.session, ask.request_id)
    if known.state is not None:
        answer = outcomes.repeat(connection, ask, known)
        if answer is not None:
            return answer
    elif ask.request_id <= known.settled:
        raise request_conflict(SETTLED)
    rows = key_rows.lock(connection, ask.keys)
    if known.state == "waiting":  # a poll or cancel may have decided it before the rows were locked
        known = outcomes.read_request(connection, ask.session, ask.request_id)
        answer = outcomes.repeat(connection, ask, known)
        if answer is not None:
            return answer
    if ask.settled - known.settled >= outcomes.SETTLE_EVERY:
        outcomes.settle(connection, ask)
    number = known.number if known.state == "waiting" else None
    holders, free = key_rows.read_holds(connection, rows)
    found = records.read(connection, ask.keys)
    refusal = records.refusal_for(ask, found, [each.token for each in holders])
    if refusal is not None:
        return _refuse(connection, ask, number, refusal)
    ahead = _ahead(connection, ask.keys, number)
    owner = ask.owner if ask.owner is not None else known.owner
    if not holders and not ahead:
        return _grant(connection, ask, owner, number, free, found, known.deadline_ms - known.now)
    if number is None and ask.wait_ms == 0:
        return _refuse(connection, ask, None, held(holders, _longest(ahead)))
    if number is None:
        return _enqueue(connection, ask, owner, _blocked_ms(holders, ahead), _longest(ahead))
    waits = Queued(int(number), 0, _blocked_ms(holders, ahead), _longest(ahead))
    return _wait_on(connection, ask, waits, first)


def peek(connection: Connection, ask: Ask) -> Queued | None:
    """Return a waiter's queue state if it is certainly still blocked, or None if `acquire` must decide.

    This takes no locks, so polling waiters do not block other transactions. The next notification or poll catches later
    changes.
    """
    known = connection.execute(
        KNOWN, {"a_session": ask.session, "a_request": ask.request_id}
    ).first()
    if known is None or known.state != "waiting" or known.deadline_ms <= known.now:
        return None
    mine = select(func.min(queue.c.deadline_ms) - now_ms()).where(queue.c.number == known.number)
    left_ms = connection.execute(mine).scalar()
    if left_ms is None or left_ms <= 0:
        return None
    found = records.read(connection, ask.keys)
    if records.refusal_for(ask, found, [each.token for each in found.values() if each.is_held]):
        return None
    holding = (
        select(func.min(sessions.c.deadline_ms) - now_ms())
        .join(locks, sessions.c.id == locks.c.session)
        .where(locks.c.key.in_(ask.keys), locks.c.ended.is_(None), is_alive())
    )
    ahead = _ahead(connection, ask.keys, known.number)
    ends = [connection.execute(holding).scalar(), *(each.left_ms for each in ahead)]
    blocked = [int(each) for each in ends if each is not None]
    if not blocked:
        return None
    return Queued(int(known.number), int(left_ms), max(0, min(blocked)), _longest(ahead))


def _ahead(connection: Connection, keys: Sequence[str], number: int | None) -> Sequence[Row[Any]]:
    """Return, per key, the count of live waiters ahead of `number` (None: all) and the time until the first expires."""
    if number is None:
        return connection.execute(WAITERS, {"some_keys": keys}).all()
    return connection.execute(WAITERS_BEFORE, {"some_keys": keys, "a_number": number}).all()


def _longest(ahead: Iterable[Row[Any]]) -> int:
    """Return the largest waiter count among the queues of a request's keys."""
    return max((int(each.waiters) for each in ahead), default=0)


def _blocked_ms(holders: Iterable[HolderView], ahead: Iterable[Row[Any]]) -> int | None:
    ends = [each.remaining_ms for each in holders] + [int(each.left_ms) for each in ahead]
    return max(0, min(ends)) if ends else None


def _grant(
    connection: Connection,
    ask: Ask,
    owner: str | None,
    number: int | None,
    free: Mapping[str, Previous | None],
    found: Mapping[str, Row[Any]],
    remaining_ms: int,
) -> Granted:
    token = _take(connection, ask, owner)
    recovering = None
    if ask.attempt is not None:
        key, digest = ask.attempt.key, ask.attempt.digest
        recovering = found[key].token if key in found else None
        records.write(connection, [key], token=token, digest=digest, recovering=recovering)
    previous = tuple(free[key] for key in ask.keys)
    horizon = max(0, token - PREVIOUS_REMEMBERED)
    granted = Granted(token, ask.keys, int(remaining_ms), previous, horizon, recovering)
    outcome = outcomes.text_of_grant(granted)
    if number is None:
        outcomes.remember(connection, ask, "granted", token=token, outcome=outcome)
    else:
        connection.execute(delete(queue).where(queue.c.number == number))
        outcomes.update_kept(connection, ask, state="granted", token=token, outcome=outcome)
    return granted


def _refuse(connection: Connection, ask: Ask, number: int | None, refusal: Refusal) -> Refusal:
    """Store the refusal of a new request, or of the waiter `number`, which leaves its queues."""
    if number is None:
        outcomes.remember(connection, ask, "refused", outcome=outcomes.text_of(refusal))
    else:
        connection.execute(delete(queue).where(queue.c.number == number))
        outcomes.update_kept(connection, ask, state="refused", outcome=outcomes.text_of(refusal))
        wake(connection, ask.keys)
    return refusal


def _take(connection: Connection, ask: Ask, owner: str | None) -> int:
    """Write a new hold to the locked key rows and return its token."""
    names = {"some_keys": ask.keys, "a_session": ask.session, "an_owner": owner}
    if len(ask.keys) == 1 and connection.dialect.name == "postgresql":
        taken = connection.execute(TAKE_ONE, names)
    else:
        taken = connection.execute(TAKE, {**names, "a_token": _next(connection, "token")})
    return int(taken.scalars().all()[0])


def _enqueue(
    connection: Connection, ask: Ask, owner: str | None, blocked_ms: int | None, before: int
) -> Queued:
    number = _next(connection, "number")
    names = json.dumps(ask.keys, ensure_ascii=False)
    common = {"number": number, "session": ask.session, "owner": owner, "names": names}
    connection.execute(
        insert(queue).values(
            [{"key": key, **common, "deadline_ms": now_ms() + ask.wait_ms} for key in ask.keys]
        )
    )
    outcomes.remember(connection, ask, "waiting", number=number)
    return Queued(number, ask.wait_ms, blocked_ms, before)


def _wait_on(connection: Connection, ask: Ask, waits: Queued, first: bool) -> Queued | Refusal:
    """Keep a waiter queued, extending its deadline on a new call, or refuse it if its wait has timed out."""
    mine = queue.c.number == waits.number
    if first:
        later = and_(mine, queue.c.deadline_ms < now_ms() + ask.wait_ms)
        connection.execute(update(queue).where(later).values(deadline_ms=now_ms() + ask.wait_ms))
    left_ms = connection.execute(
        select(func.min(queue.c.deadline_ms) - now_ms()).where(mine)
    ).scalar()
    if left_ms is not None and left_ms > 0:
        return replace(waits, wait_left_ms=int(left_ms))
    return _refuse(connection, ask, waits.number, waited_in_vain())


def _next(connection: Connection, name: str) -> int:
    """Draw the next value of the token or waiter number counter."""
    return int(connection.execute(NEXT[connection.dialect.name, name]).scalar_one())


# -- cancel


def cancel(connection: Connection, session: str, request_id: int) -> int | None:
    """Cancel an acquire, and return the token if a hold was released.

    The request is re-read after its keys are locked, because another transaction may be granting it.
    """
    known = outcomes.read_request(connection, session, request_id)
    if known.state is None:
        if request_id > known.settled:
            refusal = waited_in_vain("cancelled by its client before it arrived")
            row = {"session": session, "request_id": request_id, "names": "[]", "state": "refused"}
            connection.execute(insert(requests).values(**row, outcome=outcomes.text_of(refusal)))
        return None
    keys = json.loads(known.names)
    if not keys:
        return None
    key_rows.lock(connection, keys)
    known = outcomes.read_request(connection, session, request_id)
    this = and_(requests.c.session == session, requests.c.request_id == request_id)
    if known.state == "waiting":
        refusal = waited_in_vain("cancelled by its client")
        connection.execute(delete(queue).where(queue.c.number == known.number))
        connection.execute(
            update(requests).where(this).values(state="refused", outcome=outcomes.text_of(refusal))
        )
        wake(connection, keys)
    elif known.state == "granted" and endings.end_hold(connection, session, known.token, "unused"):
        return int(known.token)
    return None
