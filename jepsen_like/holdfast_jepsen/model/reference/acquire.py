"""The reference model's rules for the acquire operation."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from holdfast.table.formats.levels import BOUNDED_REFUSALS_LEVEL
from holdfast.table.limits.definitions import REPORTED_HOLDERS_MAX
from holdfast.table.operations import Acquire, Origin
from holdfast.table.outcomes import Detached, Queued, Refused
from holdfast_jepsen.model.reference import attempts
from holdfast_jepsen.model.reference.periods import period_of
from holdfast_jepsen.model.reference.records import ModelRequest, ModelSession, refused
from holdfast_jepsen.model.reference.wait_graph import build_wait_edges, would_deadlock

if TYPE_CHECKING:
    from holdfast.table.outcomes import Holder
    from holdfast_jepsen.model.reference.table import Table


def acquire(table: Table, origin: Origin, op: Acquire) -> None:
    """Apply an acquire to the model: check its session, then handle it as a retry or as a new request."""
    session = table.session(op.session)
    if op.ttl_ms is None and session is None:
        table.emit(origin, table.build_missing_session_refusal(op.session))
        return
    terms = op.terms
    if terms.attempt is not None:  # a retry is recognized without its kept arguments
        terms = replace(terms, attempt=replace(terms.attempt, arguments=None))
    body = (op.keys, op.ttl_ms, op.owner, op.context, terms)
    if op.ttl_ms is not None and (refusal := check_implicit_session(table, op, body)):
        table.emit(origin, refusal)
        return
    known = find_request(table, op.session, op.request_id) if session else None
    if session is not None and op.settled is not None:
        acknowledge_requests(table, session, op.settled)
        known = None if is_request_acknowledged(session, op.request_id) else known
    if known is not None:
        apply_retry(table, origin, op, known, body)
    elif session and (session.implicit or is_request_acknowledged(session, op.request_id)):
        if op.ttl_ms is not None:
            table.remember_refusal(op.session, op.request_id, body, refused("conflict"))
        table.emit(origin, refused("conflict"))
    elif session and op.request_id is not None and is_request_cache_full(table, session):
        table.emit(origin, refused("limit_reached", limit="request_ids_per_session_max"))
    else:
        apply_new_request(table, origin, op, session, body)


def check_implicit_session(table: Table, op: Acquire, body: object) -> Refused | None:
    """Return the refusal of an acquire with a TTL that was refused before, or that can neither create nor use its session."""
    if op.request_id is not None and (known := table.refusals.get((op.session, op.request_id))):
        return (
            table.repeat_refusal(known[1], op.terms)
            if known[0] in (None, body)
            else refused("conflict")
        )
    if table.find_session_end(op.session):
        return table.build_missing_session_refusal(op.session)
    session, refusal = table.session(op.session), None
    if session is None and len(table.sessions) >= table.limits.sessions_max:
        refusal = refused("limit_reached", limit="sessions_max")
    elif session is not None and not (session.implicit and op.request_id is not None):
        refusal = refused("conflict")
    if refusal is not None:
        table.remember_refusal(op.session, op.request_id, body, refusal)
    return refusal


def find_request(table: Table, session: str, name: int | str | None) -> ModelRequest | None:
    """Return the remembered request with this session and request id, or None."""
    for request in table.requests:
        same = request.session == session and request.name == name
        if name is not None and same and not request.forgotten:
            return request
    return None


def is_request_cache_full(table: Table, session: ModelSession) -> bool:
    """Return whether a session has reached the limit on the request ids that are remembered to deduplicate retries."""
    ours = (r for r in table.requests if r.session == session.name and not r.forgotten)
    return sum(r.name is not None for r in ours) >= table.limits.request_ids_per_session_max


def is_request_acknowledged(session: ModelSession, name: int | str | None) -> bool:
    """Return whether the client has acknowledged the response to this request id, so that the id cannot be used again."""
    return isinstance(name, int) and name <= session.settled


def acknowledge_requests(table: Table, session: ModelSession, settled: int) -> None:
    """Forget a session's requests with ids up to `settled`, and time out those that are still waiting."""
    session.settled = max(session.settled, settled)
    for request in table.requests:
        ours = request.session == session.name and not request.forgotten
        if ours and is_request_acknowledged(session, request.name):
            request.forgotten = True
            if request.status == "waiting":
                request.body = None
                table.refuse(request, refused("wait_timeout"))
    table.grant_waiters()


def apply_retry(
    table: Table, origin: Origin, op: Acquire, known: ModelRequest, body: object
) -> None:
    """Respond to a retried acquire with the current outcome of the original request, or with a conflict if the bodies differ."""
    if known.body not in (None, body):
        table.emit(origin, refused("conflict"))
    elif known.status == "waiting":
        table.emit(known.origin, Detached())
        known.origin = origin
        known.wait_until = max(known.wait_until, table.now + op.wait_ms)
        before = table.requests[: table.requests.index(known)]
        table.emit(origin, Queued(queue_length(known.keys, before)))
    elif known.status == "granted":
        table.emit(origin, table.build_grant_response(known))
    elif known.status == "ended":
        table.emit(origin, refused("not_held", known.ended))
    else:
        assert known.refused is not None
        table.emit(origin, table.repeat_refusal(known.refused, op.terms))


def queue_length(keys: tuple[str, ...], among: list[ModelRequest]) -> int:
    """Return the length of the longest queue that the waiting requests in `among` form on any of `keys`."""
    waiting = [r for r in among if r.status == "waiting"]
    return max(sum(key in r.keys for r in waiting) for key in keys)


def apply_new_request(
    table: Table, origin: Origin, op: Acquire, session: ModelSession | None, body: object
) -> None:
    """Grant, queue or refuse an acquire that is not a retry."""
    request = ModelRequest(op.session, op.request_id, body, op.keys, "refused", op.terms)
    request.owner, request.context, request.since = op.owner, op.context, table.now
    if request.owner is None and session is not None:
        request.owner = session.owner
    attempt = op.terms.attempt
    period = None if attempt is None else period_of(table.orders, attempt.key, table.now)
    is_replaced = period is not None and period.cause == "replaced"
    if attempt is not None and session is not None and session.is_stray:
        table.count("attempt of a stray refused")
        is_replaced = True
    for key in () if is_replaced or table.seal else op.keys:
        table.delete_lapsed_record(key)
    queued = any(table.queue(key) for key in op.keys)
    is_grantable = not queued and all(table.is_available(key, op.terms) for key in op.keys)
    refusal: Refused | None
    if table.seal is not None:
        table.count("acquire under a seal")
        refusal = table.seal
    elif is_replaced:
        refusal = refused("cluster_replaced")
    elif is_grantable:
        refusal = table.check_options_allow_grant(request)
    else:
        refusal = check_may_wait(table, op) or check_deadlock(table, origin, op, session, request)
    if refusal is None and (limit := find_exceeded_limit(table, request, is_grantable)) is not None:
        refusal = refused("limit_reached", limit=limit)
    if refusal is not None:
        request.refused = refusal
        table.emit(origin, refusal)
        if session is not None:
            table.requests.append(request)
        else:
            table.remember_refusal(op.session, op.request_id, body, refusal)
        return
    if session is None:
        assert op.ttl_ms is not None
        table.sessions.append(ModelSession(op.session, op.ttl_ms, True, None, op.owner))
    if not is_grantable:
        request.status, request.origin = "waiting", origin
        request.wait_until = table.now + op.wait_ms
        table.emit(origin, Queued(queue_length(op.keys, table.requests)))
        table.requests.append(request)
    else:
        table.requests.append(request)
        table.emit(origin, table.grant(request))


def check_may_wait(table: Table, op: Acquire) -> Refused | None:
    """Decide whether an acquire whose keys are unavailable may wait in the queue. Return None if so, otherwise its refusal."""
    for key in op.keys:
        closure = table.closure(key)
        if closure is not None and (refusal := table.check_closed_key_refusal(closure, op.terms)):
            return refusal
        running = [attempts.digest_claimed(key, r) for r in table.holding(key)]
        if refusal := attempts.check_digests(attempts.digest_for(key, op.terms), *running):
            return refusal
        users = [*table.holding(key), *table.queue(key)]
        if users and users[0].terms.limit != op.terms.limit:
            return refused("conflict")
    if op.wait_ms > 0:
        return None
    # The Redis keys of a migrated multi-key hold share a token, and the first of them stands for it.
    holders: dict[int, Holder] = {}
    omitted = 0
    for request in (r for key in op.keys for r in table.holding(key) if not table.has_ended(r)):
        if len(holders) == REPORTED_HOLDERS_MAX and table.level >= BOUNDED_REFUSALS_LEVEL:
            omitted += 1
        else:
            holders.setdefault(request.token, table.holder(request))
    delays = [c for key in op.keys if (c := table.closure(key)) and c.by == "delay"]
    if delays and not holders:
        return table.build_closed_key_refusal(delays[0])
    queue = queue_length(op.keys, table.requests)
    return refused(
        "held", holders=tuple(holders.values()), queue_length=queue, more_holders=omitted
    )


def check_deadlock(
    table: Table, origin: Origin, op: Acquire, session: ModelSession | None, asked: ModelRequest
) -> Refused | None:
    """Return a deadlock refusal if queueing the request would close a cycle in the wait-for graph, otherwise None.

    The real table may report any of several cycles, so the whole graph is saved for checking the one that it reports.
    """
    if session is None or origin in table.not_searched or not would_deadlock(table, asked):
        return None
    table.count("deadlocks")
    table.deadlocks[origin] = (build_wait_edges(table, asked), asked)
    return refused("deadlock")


def find_exceeded_limit(table: Table, asked: ModelRequest, is_grantable: bool) -> str | None:
    """Return the name of the limit or quota that granting or queueing the request would exceed, or None."""
    limits = table.limits
    held, waiting = table.held(), table.waiting()
    if table.keys_in_use() + len(asked.keys) > limits.keys_held_max:
        return "keys_held_max"
    kind, users = ("holds", held) if is_grantable else ("waiters", waiting)
    for quota in limits.quotas:
        shares = [
            sum(key.startswith(quota.prefix) for key in r.keys)
            if quota.prefix is not None
            else (len(r.keys) if r.owner == quota.owner else 0)
            for r in [*users, asked]
        ]
        maximum = getattr(quota, kind)
        if maximum is not None and shares[-1] and sum(shares) > maximum:
            return f"quota.{kind}:{quota.name}"
    if is_grantable:
        return None
    if len(waiting) >= limits.waiters_max:
        return "waiters_max"
    if any(len(table.queue(key)) >= limits.waiters_per_key_max for key in asked.keys):
        return "waiters_per_key_max"
    return None


def find_exceeded_session_quota(table: Table, owner: str | None) -> str | None:
    """Return the name of the quota that another session of `owner` would exceed, or None."""
    for quota in table.limits.quotas:
        used = sum(not (s.implicit or s.ended) and s.owner == owner for s in table.sessions)
        applies = quota.owner is not None and quota.owner == owner
        if applies and quota.sessions is not None and used >= quota.sessions:
            return f"quota.sessions:{quota.name}"
    return None
