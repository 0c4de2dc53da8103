"""The fast path of the lock table: single-key acquires with default terms or a first attempt, and their releases.

Invariant: the fast path produces the same state, outcomes and events as `rules.py`, and hands any other operation to `rules.py`
before changing anything. `tests/table/test_fast_path.py` compares the two.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from typing import Any, Final

from msgspec import Struct

from holdfast import wire
from holdfast.table.attempts import check_result_capacity
from holdfast.table.levels import ATTEMPTS_LEVEL
from holdfast.table.limits import INCARNATION_TOKENS_MAX, KEY_CHARS_WITHIN_BYTE_LIMIT
from holdfast.table.operations import (
    DEFAULT_TERMS,
    Acquire,
    Attempt,
    CloseSession,
    Operation,
    Origin,
    Release,
    Terms,
)
from holdfast.table.outcomes import Closed, Granted, Queued, Released
from holdfast.table.records import Fingerprint, Hold, RequestCache, Session, StoredRequest
from holdfast.table.state import OutcomeList, State
from holdfast.table.table import dequeue, enqueue
from holdfast.table.validation import CONTEXT_CHARS_WITHIN_BYTE_LIMIT, OWNER_CHARS_WITHIN_BYTE_LIMIT

_HANDLED_FIELDS: Final[dict[type[Struct], str]] = {
    Acquire: "keys session ttl_ms wait_ms request_id settled owner context terms",
    Attempt: "key digest recover",
    Release: "session token",
    CloseSession: "session",
}
"""The operation fields that the fast path handles. `Terms` needs no entry, because it is compared as a whole with its default."""

IS_ENABLED: Final = all(
    set(kind.__struct_fields__) == set(names.split()) for kind, names in _HANDLED_FIELDS.items()
)
"""Whether the fast path handles every field of its operation types. A new field disables it until that field is handled too."""


def apply_or_defer(
    state: State, operations: Sequence[tuple[Origin, Operation]], out: OutcomeList
) -> Iterator[tuple[Origin, Operation]]:
    """Apply the operations that qualify for the fast path, in order, and yield the others.

    The caller must apply each yielded operation before resuming the iterator. An acquire is granted or queued; a release ends a
    hold and grants the key to the first waiter. Both share the granting code at the end of the loop. This is a single function
    because calls and repeated lookups took half of the time.
    """
    sessions, holds, occupants, queues = state.sessions, state.holds, state.occupants, state.queues
    checkpoints, history, event_log = state.checkpoints, state.history, state.event_log
    limits, tally, totals = state.limits, state.tally, state.totals
    now_ms, wall_ms = state.cluster_time_ms, state.wall_ms
    if limits.quotas or not IS_ENABLED:
        yield from operations
        return
    for addressed in operations:
        origin, operation = addressed
        if type(operation) is Acquire:
            keys, context, request_id = operation.keys, operation.context, operation.request_id
            if (
                len(keys) != 1
                or (key := keys[0]) in checkpoints
                or not 0 < len(key) <= KEY_CHARS_WITHIN_BYTE_LIMIT
                or not key.isprintable()
                or (
                    (terms := operation.terms) is not DEFAULT_TERMS
                    and not _is_first_attempt(state, key, terms)
                )
                or (
                    context
                    and (
                        len(context) > CONTEXT_CHARS_WITHIN_BYTE_LIMIT or not context.isprintable()
                    )
                )
                or not 0 <= operation.wait_ms <= limits.wait_ms_max
                or len(occupants) + tally.keys_waited >= limits.keys_held_max
                or state.last_token & INCARNATION_TOKENS_MAX == INCARNATION_TOKENS_MAX
            ):
                yield addressed
                continue
            waits, session = key in occupants or key in queues, sessions.get(operation.session)
            if session is None:
                session = None if waits else _open_implicit_session(state, operation)
                if session is None:
                    yield addressed
                    continue
            else:
                cache, settled = session.requests, operation.settled
                if (
                    cache is None
                    or session.implicit
                    or type(request_id) is not int
                    or not (cache.integer_ids or (cache.settled,))[-1] < request_id
                    or request_id > wire.INTEGER_MAX
                    or len(cache.by_id) >= limits.request_ids_per_session_max
                    or operation.ttl_ms is not None
                    or operation.owner is not None
                    or (
                        settled is not None
                        and (
                            not 0 <= settled < request_id
                            or (session.waiters and _has_settled_waiter(cache, settled))
                        )
                    )
                    or (waits and not _can_enqueue(state, session, operation))
                ):
                    yield addressed
                    continue
                ids, by_id = cache.integer_ids, cache.by_id
                if settled is not None and settled > cache.settled:
                    cache.settled = settled
                    count = bisect_right(ids, settled)
                    for each in ids[:count]:
                        del by_id[each]
                    del ids[:count]
                ids.append(request_id)
                fingerprint: Fingerprint | None = (keys, None, None, context, terms)
                if waits:
                    waiter, position = enqueue(state, session, operation, session.owner, origin)
                    out.append((origin, Queued(position)))
                    by_id[request_id] = StoredRequest(fingerprint, waiter)
                    continue
            owner, waited_ms = session.owner, 0
        else:
            if type(operation) is Release:
                hold = holds.get(operation.token)
                if hold is not None and hold.session != operation.session:
                    hold = None
            else:
                hold = _find_implicit_hold(state, operation)
            if (
                hold is None
                or len(keys := hold.keys) != 1
                or (key := keys[0]) in checkpoints
                or hold.terms is not DEFAULT_TERMS
                or (key in queues and not _can_grant_next_waiter(state, key))
            ):
                yield addressed
                continue
            token, name, context = hold.token, hold.session, hold.context
            session = sessions[name]
            del holds[token], session.holds[token], occupants[key]
            if context is not None and (tasks := session.tasks) is not None:
                left = tasks[context] - 1
                if left:
                    tasks[context] = left
                else:
                    del tasks[context]
            hold.ended = "released"
            totals.releases += 1
            history.record_hold_end(token, name, keys, "released")
            held_ms = now_ms - hold.granted_ms
            event: tuple[Any, ...] = ("ended", now_ms, wall_ms, token, keys, hold.owner, context)
            event_log.append((*event, "exclusive", None, None, held_ms, "released"), 1)
            if session.implicit:
                del sessions[name]
                history.session_ended(name, "released")
            closes = type(operation) is CloseSession
            out.append((origin, Closed((token,)) if closes else Released(token)))
            if key not in queues:
                continue
            waiter = next(iter(queues[key].values()))
            dequeue(state, waiter)
            session, origin = sessions[waiter.session], waiter.attachment
            keys, owner, context, terms = waiter.keys, waiter.owner, waiter.context, DEFAULT_TERMS
            request_id, waited_ms = waiter.request_id, now_ms - waiter.since_ms
            if request_id is not None and session.requests is not None:
                by_id = session.requests.by_id
                fingerprint = by_id[request_id].fingerprint
        token = state.last_token = state.last_token + 1
        totals.grants += 1
        hold = Hold(token, session.id, keys, owner, terms, context, now_ms)
        holds[token] = session.holds[token] = occupants[key] = hold
        if terms is not DEFAULT_TERMS:
            tally.attempts_held += 1
        if context is not None:
            tasks = session.tasks
            if tasks is None:
                tasks = session.tasks = {}
            tasks[context] = tasks.get(context, 0) + 1
        mode = "exclusive"
        event = ("granted", now_ms, wall_ms, token, keys, owner, context, mode, None, waited_ms)
        event_log.append(event, 1)
        previous, horizon = (history.previous.get(key),), history.horizon
        remaining_ms = (session.deadline_ms or 0) - now_ms
        granted = Granted(token, token, keys, mode, session.id, remaining_ms, previous, horizon)
        out.append((origin, granted))
        if request_id is not None:
            by_id[request_id] = StoredRequest(fingerprint, None, hold, None, previous, horizon)


def _is_first_attempt(state: State, key: str, terms: Terms) -> bool:
    """Return whether `terms` are those of a valid attempt that can be granted on a free key."""
    attempt = terms.attempt
    return (
        attempt is not None
        and state.level >= ATTEMPTS_LEVEL
        and terms == Terms(attempt=attempt)
        and attempt.key == key
        and 0 < len(attempt.digest) <= wire.DIGEST_BYTES_MAX // 4
        and attempt.digest.isprintable()
        and key not in state.occupants
        and key not in state.queues
        and check_result_capacity(state, 1, wire.RESULT_BYTES_MAX) is None
    )


def _open_implicit_session(state: State, operation: Acquire) -> Session | None:
    """Open the implicit session of an acquire without a request id, or return None if the general path is needed."""
    name, ttl_ms, owner, limits = operation.session, operation.ttl_ms, operation.owner, state.limits
    if (
        ttl_ms is None
        or not limits.ttl_ms_min <= ttl_ms <= limits.ttl_ms_max
        or operation.request_id is not None
        or operation.settled is not None
        or (owner and (len(owner) > OWNER_CHARS_WITHIN_BYTE_LIMIT or not owner.isprintable()))
        or not 0 < len(name) <= wire.SESSION_ID_CHARS_MAX
        or not name.isprintable()
        or name in state.history.ended_sessions
        or len(state.sessions) >= limits.sessions_max
    ):
        return None
    session = Session(name, ttl_ms, owner, True, state.cluster_time_ms + ttl_ms)
    state.sessions[name] = session
    state.deadlines.add_session(session)
    return session


def _find_implicit_hold(state: State, operation: Operation) -> Hold | None:
    """Return the single hold of the implicit session that `operation` closes, or None for any other operation."""
    if type(operation) is not CloseSession:
        return None
    session = state.sessions.get(operation.session)
    if session is None or not session.implicit or len(session.holds) != 1:
        return None
    return next(iter(session.holds.values()))


def _has_settled_waiter(cache: RequestCache, settled: int) -> bool:
    ids, by_id = cache.integer_ids, cache.by_id
    for each in ids[: bisect_right(ids, settled)]:  # noqa: SIM110 - a generator would be one more call
        if by_id[each].waiter is not None:
            return True
    return False


def _can_enqueue(state: State, session: Session, operation: Acquire) -> bool:
    """Return whether the fast path can queue an acquire.

    The key must be held exclusively, the queue must have room, and the task must hold nothing, which rules out a deadlock.
    """
    key, limits, tasks = operation.keys[0], state.limits, session.tasks
    return (
        type(state.occupants.get(key)) is Hold
        and operation.wait_ms > 0
        and not (tasks and operation.context in tasks)
        and len(state.waiters) < limits.waiters_max
        and len(state.queues.get(key, ())) < limits.waiters_per_key_max
    )


def _can_grant_next_waiter(state: State, key: str) -> bool:
    """Return whether the fast path can grant `key` to its first waiter.

    The waiter's session is alive, because this entry's expiries have already run.
    """
    waiter = next(iter(state.queues[key].values()))
    return (
        waiter.terms is DEFAULT_TERMS
        and len(waiter.keys) == 1
        and not state.sessions[waiter.session].implicit
        and state.last_token & INCARNATION_TOKENS_MAX != INCARNATION_TOKENS_MAX
    )
