"""The fast path of a blocking client on a SQL store: the calling thread hands its transaction to a worker thread itself.

`blocking/driver.py` uses it in place of a cluster connection. It runs the same transactions as `store.py`. Waiting, retries
and errors other than refusals are left to the event loop, which repeats the request under the same id.
"""

from __future__ import annotations

import logging
import math
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import astuple

from holdfast.connection.transport import NotSent
from holdfast.errors import Unsuitable
from holdfast.protocol import operations
from holdfast.protocol import stream_entries as entries
from holdfast.protocol.problems import Problem
from holdfast.stores.base import DoneResult, Refusal, StoreAcquireRequest
from holdfast.stores.sql.calls import acquires, endings
from holdfast.stores.sql.connections.database import DiskFull
from holdfast.stores.transport import LIMITS, convert_acquire, raise_session_required
from holdfast.table.outcomes import Granted
from holdfast.wire import HTTP_STATUS

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.protocol.stream_entries import Entry
    from holdfast.runtime.clock import Clock
    from holdfast.stores.granted_holds import GrantedHolds, RunningAttempts
    from holdfast.stores.threads import StoreThreadPool

log = logging.getLogger("holdfast")

PAUSE_SECONDS: Final = 5.0
"""How long the fast path stays off after a failure. On a slow database each call would time out and run twice."""

_read_grant_fields: Final = attrgetter(*entries.GrantWithCheckpointsEntry.__struct_fields__[1:])


class DirectCalls:
    """The fast path of a blocking client on a SQL store. It runs the first try of a lock request without using the event loop."""

    def __init__(
        self,
        transact: Callable[..., Any],
        pool: StoreThreadPool,
        granted: GrantedHolds,
        attempts: RunningAttempts,
        clock: Clock,
    ) -> None:
        self._transact = partial(transact, keeps_connection=True)
        self._pool = pool
        self._granted = granted
        self._attempts = attempts
        self._now = clock.now
        self._paused_until = -math.inf

    def exchange(self, entry: Entry, seconds: float) -> tuple[Entry | None, float] | None:
        """Run the request `entry`, and return its response and send time. Return None if the event loop must run it instead.

        The response is None if the outcome is unknown or the acquire is queued.
        """
        sent_at = self._now()
        if sent_at < self._paused_until or not self._pool.is_ready:
            return None
        try:
            work = self._prepare(entry)
        except (Problem, UnicodeError):
            return None  # the general path names the field
        outcome = None if work is None else self._pool.run_blocking(work, seconds)
        if work is None or isinstance(outcome, NotSent | DiskFull | Unsuitable):
            return None
        if isinstance(outcome, Refusal):
            return entries.ProblemEntry(0, HTTP_STATUS[outcome.code], outcome.body()), sent_at
        if isinstance(outcome, BaseException):
            log.debug("repeating a call on the event loop after %r", outcome)
            self._paused_until = self._now() + PAUSE_SECONDS
            return None, sent_at
        return self._build_response(entry, outcome), sent_at

    def _prepare(self, entry: Any) -> Callable[[], object] | None:
        """Validate the request `entry` and return a function that runs it, or None if the fast path cannot run the request."""
        kind = type(entry)
        if kind in (entries.ShortAcquireEntry, entries.AcquireEntry):
            whole: Any = entries.AcquireEntry(*astuple(entry))
            request = convert_acquire(
                operations.parse_acquire_request(whole, raise_session_required, LIMITS)
            )
            if request is None:
                return None
            return partial(self._acquire, request)
        if kind is entries.MarkEntry:
            mark = operations.parse_mark_request(entry)
            return partial(self._transact, endings.mark_attempt, mark)
        if kind is entries.ShortCompleteEntry:
            whole = entries.CompleteEntry(*astuple(entry))
            result = operations.parse_complete_request(whole).result
            done = DoneResult(result, entry.retain_ms, self._attempts.find(entry.token))
            end: tuple[Any, ...] = (done, None)
            work: Callable[..., object] = endings.complete_hold
        elif kind is entries.ShortReleaseEntry:
            work, end = endings.release_hold, ()
        else:
            return None
        self._granted.forget_token(entry.session, entry.token)
        return partial(self._transact, work, entry.session, entry.token, *end)

    def _acquire(self, request: StoreAcquireRequest) -> object:
        outcome = self._transact(acquires.acquire, request, True)
        if type(outcome) is Granted:
            self._attempts.add(outcome.token, request.attempt)
        return outcome

    def _build_response(self, entry: Any, outcome: Any) -> Entry | None:
        if type(entry) is entries.ShortCompleteEntry:
            self._attempts.forget(entry.token)
            return entries.CompletedEntry(0, outcome)
        if type(entry) is entries.ShortReleaseEntry:
            return entries.ReleasedEntry(0)
        if type(entry) is entries.MarkEntry:
            return entries.MarkedEntry(0)
        if type(outcome) is not Granted:
            return None  # it waits in a queue
        self._granted.add(entry.session, entry.request_id, outcome)
        return entries.GrantEntry(0, *_read_grant_fields(outcome), *astuple(outcome.attempt))
