"""Storage of acquire outcomes in SQL, so that a retried request gets the original response.

Each request id is executed once. Outcomes are deleted after the client has acknowledged them with `settled`.

Invariant: a statement that searches a session's requests begins after the ids that were deleted. While a long transaction keeps
PostgreSQL from removing deleted rows, it would otherwise read them all.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
from sqlalchemy import and_, bindparam, delete, func, insert, select, update

from holdfast.stores import base
from holdfast.stores.base import Refusal, StoreAcquireRequest
from holdfast.stores.sql.connections.pipeline import Rows, first_row, send
from holdfast.stores.sql.dialect import get_dialect
from holdfast.stores.sql.rows import forces, once_rows, shares
from holdfast.stores.sql.rows.attempts import describe_repeated_grant
from holdfast.stores.sql.rows.details import WaitDetails, decode_wait_details
from holdfast.stores.sql.rows.key_rows import require_live_session
from holdfast.stores.sql.schema.statements import DEQUEUE, IS_THE_REQUEST, bind_all_columns
from holdfast.stores.sql.schema.tables import inline, locks, requests, sessions
from holdfast.table.outcomes import Previous
from holdfast.wire import Code

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from sqlalchemy import Connection, Row

    from holdfast.table.outcomes import Ended, Granted

DELETION_BATCH_SIZE: Final = 128
"""The number of acknowledged outcomes that are deleted together. Each batch also writes a new version of the session's row."""
ACKNOWLEDGED_KEPT: Final = 100
"""The number of acknowledged outcomes retained to answer retried releases."""
RESTORED: Final = "restored"
"""The state through which a grant that is put back passes within its transaction, so that the triggers of a seal admit it."""

_encode_json: Final = msgspec.json.Encoder().encode
_INSERT: Final = insert(requests).values(bind_all_columns(requests))
_BLANK: Final = dict.fromkeys(requests.c.keys())
_MATCHES_HOLD: Final = and_(
    requests.c.session == bindparam("a_session"), requests.c.token == bindparam("a_token")
)
_LAST_ACKNOWLEDGED: Final = select(sessions.c.settled).where(
    sessions.c.id == bindparam("a_session")
)
_IS_KEPT: Final = requests.c.request_id > (
    func.coalesce(_LAST_ACKNOWLEDGED.scalar_subquery(), inline(0)) - inline(ACKNOWLEDGED_KEPT)
)
# For the statements that change rows, which on MySQL must have no subquery.
_IS_AFTER_DELETED: Final = requests.c.request_id > bindparam("deleted_before")
_READ_GRANT: Final = select(requests.c.state, requests.c.names, requests.c.outcome).where(
    _MATCHES_HOLD, _IS_KEPT
)
_READ_WAITS: Final = select(requests.c.number, requests.c.request_id, requests.c.outcome).where(
    requests.c.session == bindparam("a_session"), _IS_KEPT, requests.c.state == "waiting"
)
_MARK_COMPLETED: Final = (
    update(requests).where(_MATCHES_HOLD, _IS_AFTER_DELETED).values(state="done")
)
_DECIDE: Final = (
    update(requests)
    .where(IS_THE_REQUEST)
    .values({name: bindparam(name) for name in ("state", "token", "outcome")})
)
_ACKNOWLEDGE: Final = (
    update(sessions)
    .where(sessions.c.id == bindparam("a_session"), sessions.c.settled < bindparam("a_request"))
    .values(settled=bindparam("a_request"))
)
_DELETE_ACKNOWLEDGED: Final = delete(requests).where(
    requests.c.session == bindparam("a_session"),
    _IS_AFTER_DELETED,
    requests.c.request_id <= bindparam("last_deleted"),
    requests.c.request_id != bindparam("a_request"),
)


class Waiter(NamedTuple):
    """A request that waits for `keys` under `number`."""

    session: str
    request_id: int
    keys: Sequence[str]
    number: int


def read_live_request(connection: Connection, session: str, request_id: int) -> Row[Any]:
    """Return a session's row joined with its stored request, if any. Raise `Refusal` if the session is not alive."""
    return require_live_session(first_row(send_request_query(connection, session, request_id)))


def send_request_query(connection: Connection, session: str, request_id: int) -> Rows:
    """Send the query for a session's row joined with the stored outcome of one of the session's requests."""
    return send(
        connection,
        get_dialect(connection).request_query,
        {"a_session": session, "a_request": request_id},
    )


def read_requests(connection: Connection, session: str, ids: Sequence[int]) -> dict[int, Row[Any]]:
    """Return the `state` and the queue's `number` of those of a session's requests `ids` that are stored."""
    query = select(requests.c.request_id, requests.c.state, requests.c.number).where(
        requests.c.session == session, requests.c.request_id.in_(ids)
    )
    return {each.request_id: each for each in connection.execute(query)}


def replay_outcome(
    connection: Connection, request: StoreAcquireRequest, known: Row[Any]
) -> Granted | None:
    """Replay a stored outcome: return its grant, raise its refusal, or return None if the request is still waiting."""
    if known.fingerprint is not None and known.fingerprint != request.fingerprint:
        raise base.request_id_conflict_refusal(base.REQUEST_ID_REUSED_MESSAGE)
    if known.state == "refused":
        raise _decode_refusal(connection, known.outcome)
    if known.state == "waiting":
        return None
    if known.state == "done":
        raise base.not_held_refusal("completed")
    if known.state != "granted":  # acknowledged and deleted concurrently
        raise base.request_id_conflict_refusal(base.REQUEST_ID_SETTLED_MESSAGE)
    if not _is_still_held(connection, request, known.token):
        raise base.not_held_refusal(read_hold_end_reason(connection, request.session, known.token))
    outcome = json.loads(known.outcome)
    previous = tuple(_decode_previous_hold(*each) for each in outcome["previous"])
    token, left_ms = int(known.token), int(known.deadline_ms - known.now)
    granted = base.build_grant(request, token, left_ms, previous, outcome["horizon"])
    if request.mode == "shared":
        return base.convert_to_shared_grant(granted, request.limit, outcome["fences"])
    return granted if request.attempt is None else describe_repeated_grant(connection, granted)


def _is_still_held(connection: Connection, request: StoreAcquireRequest, token: int) -> bool:
    if request.mode == "shared":
        return len(shares.list_memberships(connection, request.session, token)) == len(request.keys)
    lasting = select(locks.c.key).where(
        locks.c.session == request.session, locks.c.token == token, locks.c.ended.is_(None)
    )
    return connection.execute(lasting).first() is not None


def encode_grant(granted: Granted, fences: Sequence[int]) -> str:
    """Encode what `granted` says about previous holders as JSON, with the `fences` of a shared lock's groups.

    A retry needs this copy, as the grant overwrites their rows.
    """
    previous = [
        (None, None)
        if each is None
        else (each.token, each.ended, each.resolved, each.failed, each.floor)
        for each in granted.previous
    ]
    outcome = {"previous": previous, "horizon": granted.previous_horizon}
    if fences:
        outcome["fences"] = fences
    return _encode_json(outcome).decode()


def _decode_previous_hold(
    token: int | None,
    ended: Ended | None,
    resolved: bool = False,
    failed: bool = False,
    floor: int | None = None,
) -> Previous | None:
    return Previous(token, ended, floor, resolved, failed) if token and ended else None


def read_replaced_holds(connection: Connection, session: str, token: int) -> dict[str, Previous]:
    """Return the last holds that a grant replaced, by key, if its request is still stored."""
    request = connection.execute(_READ_GRANT, {"a_session": session, "a_token": token}).first()
    if request is None:
        return {}
    stored = zip(json.loads(request.names), json.loads(request.outcome)["previous"], strict=True)
    return {key: hold for key, each in stored if (hold := _decode_previous_hold(*each)) is not None}


def mark_completed(connection: Connection, session: str, token: int, settled: int) -> None:
    """Note that a hold was completed, for repeats that arrive after its done record is gone. `settled` is the session's."""
    hold = {"a_session": session, "a_token": token, "deleted_before": settled - ACKNOWLEDGED_KEPT}
    send(connection, _MARK_COMPLETED, hold)


def read_hold_end_reason(connection: Connection, session: str, token: int) -> Ended | None:
    """Return how a hold that a live session no longer has ended, or None if no such grant is stored."""
    if forces.find_forced_tokens(connection, session, [token]):
        return "forced"
    request = connection.execute(_READ_GRANT, {"a_session": session, "a_token": token}).first()
    if request is None:
        return None
    return "completed" if request.state == "done" else "released"


def delete_acknowledged_requests(
    connection: Connection, request: StoreAcquireRequest, stored_settled: int
) -> None:
    """Record the request id up to which the client has acknowledged, and delete all but the newest of those outcomes."""
    session, settled = request.session, request.settled
    send(connection, _ACKNOWLEDGE, {"a_session": session, "a_request": settled})
    ids = {
        "deleted_before": stored_settled - ACKNOWLEDGED_KEPT,
        "last_deleted": settled - ACKNOWLEDGED_KEPT,
    }
    send(
        connection,
        _DELETE_ACKNOWLEDGED,
        {"a_session": session, "a_request": request.request_id, **ids},
    )


def insert_request(
    connection: Connection, request: StoreAcquireRequest, state: str, **values: Any
) -> None:
    """Insert a new request. A concurrent retry causes `IntegrityError`, which restarts the transaction."""
    if request.request_id - request.settled > base.REQUESTS_REMEMBERED_MAX:
        raise Refusal(
            Code.LIMIT_REACHED, base.REQUEST_LIMIT_MESSAGE, limit="request_ids_per_session_max"
        )
    row = {
        "session": request.session,
        "request_id": request.request_id,
        "fingerprint": request.fingerprint,
        "names": _encode_json(request.keys).decode(),
        "state": state,
    }
    send(connection, _INSERT, _BLANK | row | values)


def insert_cancellation(
    connection: Connection, session: str, request_id: int, refusal: Refusal
) -> None:
    """Refuse a request that has no row yet. Its fingerprint is null, so `replay_outcome` refuses whatever has this id."""
    row = {"session": session, "request_id": request_id, "names": "[]", "state": "refused"}
    connection.execute(insert(requests).values(**row, outcome=encode_refusal(refusal)))


def read_wait_details(
    connection: Connection, waiters: Sequence[Row[Any]]
) -> dict[int, WaitDetails]:
    """Return the details of these rows of `holdfast_queue`, by their number."""
    waiting_sessions = {each.session for each in waiters}
    results = [send(connection, _READ_WAITS, {"a_session": each}) for each in waiting_sessions]
    stored = {each.number: each.outcome for rows in results for each in rows}
    return {each.number: decode_wait_details(stored.get(each.number)) for each in waiters}


def read_waiting_requests(connection: Connection, session_ids: Iterable[str]) -> dict[int, int]:
    """Return the ids of the waiting requests of these sessions, by their number in the queues."""
    results = [send(connection, _READ_WAITS, {"a_session": each}) for each in session_ids]
    return {each.number: each.request_id for rows in results for each in rows}


def confirm_restored_grant(
    connection: Connection, request: StoreAcquireRequest, **values: Any
) -> None:
    """Change the state of a request from `RESTORED` to "granted"."""
    named = {"a_session": request.session, "a_request": request.request_id}
    send(connection, _DECIDE, {**named, "state": "granted", **values})


def end_wait(connection: Connection, waiter: Waiter, state: str, **values: Any) -> None:
    """Remove a waiter from its queues, and store the outcome of its request."""
    send(connection, DEQUEUE, {"some_keys": waiter.keys, "a_number": waiter.number})
    request = {"a_session": waiter.session, "a_request": waiter.request_id}
    send(connection, _DECIDE, {**request, "state": state, "token": None, **values})


def encode_refusal(refusal: Refusal) -> str:
    """Encode a refusal as JSON for storage. The result of a done key is left out, so that only its record has it."""
    body = refusal.body()
    if body.get("closed", {}).get("result") is not None:
        body["closed"] = {**body["closed"], "result": None}
    return json.dumps(body)


def _decode_refusal(connection: Connection, text: str) -> Refusal:
    """Decode a stored refusal, with the result of its done key. If that result has gone since, it has no `closed`."""
    kept = json.loads(text)
    closed = kept.get("closed")
    if closed and closed["by"] in ("done", "declined") and closed["result"] is None:
        record = once_rows.read_records(connection, [closed["key"]]).get(closed["key"])
        done = None if record is None else record.closure
        if done is None or done.result is None or done.token != closed["token"]:
            detail = f"{kept['detail']}, but the key no longer has that result; send a new request"
            return Refusal(Code(kept["code"]), detail)
        closed["result"] = done.result
    return Refusal(Code(kept.pop("code")), kept.pop("detail"), **kept)
