"""A fixed sequence of every kind of call to a SQL store, and rows that make its tables large. Tests count what the calls read."""

from __future__ import annotations

import itertools

import sqlalchemy as sa

from holdfast.stores.base import DoneResult, Refusal, StoreAcquireRequest
from holdfast.stores.granted_holds import GrantedHolds
from holdfast.stores.sql.calls import acquires, endings, forcing, polls, reads, session_calls
from holdfast.stores.sql.first_tries import FirstTries
from holdfast.stores.sql.rows.outcomes import DELETION_BATCH_SIZE
from holdfast.stores.sql.runner.batches import run_batch
from holdfast.stores.sql.schema import tables
from holdfast.stores.waiting import QueuedAcquireState
from holdfast.table.operations import (
    Acquire,
    Attempt,
    Complete,
    ForceRelease,
    MarkAttempt,
    MarkWithNote,
    OpenSession,
    Release,
    Terms,
)

HOUR_MS = 3_600_000
FAR_FUTURE_MS = 2**50
SESSION = "the-own-session"
RESULT = DoneResult('"sent"', HOUR_MS)


class Workload:
    """Makes calls in one session, on one connection. Each method of `KINDS` uses a new key."""

    def __init__(self, database):
        self._database = database
        self._first_tries = FirstTries(database, None)
        self._request_ids = itertools.count(1)
        self._numbers = itertools.count()
        self.call(session_calls.open_session, SESSION, HOUR_MS, None)

    def call(self, work, *arguments):
        return self._database.transact(work, *arguments, keeps_connection=True)

    def run(self, kind, key=None):
        kind(self, key or f"new/{next(self._numbers)}")

    def run_all(self):
        for kind in KINDS:
            self.run(kind)

    def request(self, *keys, session=SESSION, wait_ms=0, **terms):
        number = next(self._request_ids)
        return StoreAcquireRequest(session, number, keys, wait_ms, number - 1, None, None, **terms)

    def skip_request_ids(self, count):
        return list(itertools.islice(self._request_ids, count))

    def send(self, request):
        return self.call(self._first_tries.acquire, request)

    def acquire(self, *keys, **terms):
        return self.send(self.request(*keys, **terms)).token

    def release(self, token):
        self.call(self._first_tries.release_hold, SESSION, token)

    def complete(self, token):
        self.call(endings.complete_hold, SESSION, token, RESULT, None)

    # -- the kinds of calls

    def lock(self, key):
        self.release(self.acquire(key))

    def batch(self, key):
        """Run the statements of a batch. It has one call, so that it may cost as much as a lone one."""
        fast_path, request = self._database.dialect.create_fast_path(), self.request(key)
        if fast_path.can_batch(request):
            (granted,) = self.call(fast_path.decide_batch, [request])
            assert self.call(fast_path.decide_batch, [Release(SESSION, granted.token)]) != [None]

    def set_of_keys(self, key):
        self.release(self.acquire(key, f"{key}/second"))

    def shared(self, key):
        for token in [self.acquire(key, mode="shared") for _ in range(2)]:
            self.release(token)

    def semaphore(self, key):
        self.release(self.acquire(key, mode="shared", limit=5))

    def once(self, key):
        self.complete(self.acquire(key, attempt=Attempt(key, "digest")))
        assert isinstance(self.send(self.request(key, attempt=Attempt(key, "digest"))), Refusal)

    def payment(self, key):
        token = self.acquire(key, attempt=Attempt(key, "digest", lookup=True, payment=True))
        self.call(endings.mark_attempt, MarkAttempt(SESSION, token, "body"))
        self.call(endings.mark_attempt, MarkWithNote(SESSION, token, "pending", 0, "paid"))
        self.complete(token)

    def fast_payment(self, key):
        def decide(operation):
            step = self._database.dialect.create_fast_attempts(granted).find_step(operation)
            return step and self.call(step, run_batch)

        def build_acquire():
            number, terms = next(self._request_ids), Terms(attempt=Attempt(key, "d", payment=True))
            return Acquire((key,), SESSION, request_id=number, settled=number - 1, terms=terms)

        granted, acquire = GrantedHolds(lambda: 0.0), build_acquire()
        granted.record_request(OpenSession(SESSION, HOUR_MS, None))
        if grant := decide(acquire):
            granted.record_success(acquire, grant, 0.0)
            assert decide(MarkWithNote(SESSION, grant.token, "pending", 0, "paid"))
            assert decide(Complete(SESSION, grant.token, "paid", HOUR_MS))
            assert isinstance(decide(build_acquire()), Refusal)

    def failure(self, key):
        token = self.acquire(key, attempt=Attempt(key, "digest"))
        self.call(endings.release_hold, SESSION, token, "no_effect")
        token = self.acquire(key, attempt=Attempt(key, "digest"))
        self.release(token)
        assert self.call(endings.resolve_closed_key, key, token, None, True, None)

    def cancel(self, key):
        request = self.request(key)
        token = self.send(request).token
        assert self.call(acquires.cancel_acquire, SESSION, request.request_id) == token
        self.call(acquires.cancel_acquire, SESSION, self.request(key).request_id)

    def retries(self, key):
        request = self.request(key, attempt=Attempt(key, "digest"))
        token = self.send(request).token
        assert self.send(request).token == token
        self.complete(token)
        self.complete(token)
        token = self.acquire(f"{key}/plain")
        self.release(token)
        self.release(token)

    def wait(self, key, **terms):
        token = self.acquire(key, **terms)
        first, second = (self.request(key, wait_ms=HOUR_MS, **terms) for _ in range(2))
        for request in (first, second, second):
            queued = self.send(request)
            assert isinstance(queued, QueuedAcquireState)
        assert self.call(polls.read_state_if_blocked, second, queued.number)
        assert self.send(self.request(key, **terms)).code == "held"
        self.call(reads.read_lock_views, [key])
        self.release(token)
        assert self.send(self.request(key, **terms)).code == "held"
        self.call(acquires.cancel_acquire, SESSION, second.request_id)
        self.release(self.call(acquires.acquire, first, False).token)

    def wait_for_permit(self, key):
        self.wait(key, mode="shared", limit=1)

    def renewal(self, key):
        granted = {self.acquire(each): [each] for each in (key, f"{key}/second")}
        assert not self.call(session_calls.find_lost_holds, SESSION, granted)
        self.call(session_calls.renew_session, SESSION).confirm()
        for token in granted:
            self.release(token)

    def force(self, key):
        self.call(forcing.force_release, ForceRelease(key, self.acquire(key), "reason", "operator"))

    def settlement(self, key):
        self.skip_request_ids(DELETION_BATCH_SIZE)
        self.lock(key)

    def short_session(self, key):
        session = f"session-{next(self._numbers)}"
        self.call(session_calls.open_session, session, HOUR_MS, None)
        self.acquire(key, session=session)
        self.acquire(f"{key}/shared", session=session, mode="shared")
        self.call(session_calls.renew_session, session).confirm()
        assert len(self.call(session_calls.close_session, session)) == 2


KINDS = (
    Workload.lock,
    Workload.batch,
    Workload.set_of_keys,
    Workload.shared,
    Workload.semaphore,
    Workload.once,
    Workload.payment,
    Workload.fast_payment,
    Workload.failure,
    Workload.cancel,
    Workload.retries,
    Workload.wait,
    Workload.wait_for_permit,
    Workload.renewal,
    Workload.force,
    Workload.settlement,
    Workload.short_session,
)


def add_rows(connection, numbers):
    """Add rows of other keys to every table. Their names are long, so that a scan of an index reads many pages."""
    for table in (*tables.TABLES, tables.shares):
        if table is not tables.store:
            rows = [_build_row(table, number) for number in numbers]
            connection.execute(sa.insert(table), rows)


def _build_row(table, number):
    name = f"another-{number:056}"
    values = {
        **dict.fromkeys(("key", "id", "session", "group_id"), name),
        **dict.fromkeys(("token", "number", "request_id", "generation"), -number - 1),
        **dict.fromkeys(("deadline_ms", "expires_ms"), FAR_FUTURE_MS),
        "ttl_ms": HOUR_MS,
        "settled": -1,
        "names": "[]",
        "state": "granted",
    }
    if table is tables.locks and number % 2:  # released rows keep their session
        values |= {"session": SESSION, "ended": "released"}
    return {each.name: values.get(each.name) for each in table.c}
