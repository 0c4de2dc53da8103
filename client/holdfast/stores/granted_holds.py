"""A client's copy of its sessions and holds in a SQL or Redis store, from which it puts back what the store has lost.

Invariants:
* A hold counts as *ending* from before its release or result is SENT, so that a renewal that overtakes the release misses nothing.
  It is forgotten only when the store no longer has it, because that request itself may have to put it back.
* If a renewal finds holds missing, it asks `list_in_use` once more before it believes that.
* A session is forgotten when it is closed, or some time after its lease has ended.
* There is no mutex, because calling threads and their signal handlers use the copy. Each access to a dict is one atomic call.
"""

from __future__ import annotations

import weakref
from typing import TYPE_CHECKING, Final, cast

import msgspec

from holdfast.stores.base import DoneResult, Work
from holdfast.table.operations import (
    Acquire,
    Cancel,
    CloseSession,
    Complete,
    MarkAttempt,
    OpenSession,
    Release,
)
from holdfast.table.outcomes import Granted, SessionOpened
from holdfast.wire import HEARTBEAT_OWNER_PREFIX, MS_PER_SECOND

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from holdfast.table.operations import Operation

PRUNED_SESSIONS_MIN: Final = 100
"""The number of sessions from which those with an ended lease are looked for. A client has one, plus one per time-limited hold."""

_ENDINGS: Final = (Release, Complete)


class TrackedHold(msgspec.Struct, eq=False):
    """A hold as its client knows it.

    Attributes:
        acquire: The request.
        granted: Its outcome.
        sent_at: The client's time at which that request was sent.
        marks: The latest mark of each kind that an attempt has sent, in their order.
        endings: The number of releases and results that were sent and may have acted.
        is_lost: Whether the hold could not be put back. It is never tried again.
        restored_in: The token of the last pause after which the store was told all about the hold.
    """

    acquire: Acquire
    granted: Granted
    sent_at: float
    marks: tuple[MarkAttempt, ...] = ()
    endings: int = 0
    is_lost: bool = False
    restored_in: int = 0

    def add_mark(self, mark: MarkAttempt) -> None:
        """Record a mark that is about to be sent, in place of an earlier one of its kind."""
        others = [each for each in self.marks if (type(each), each.mark) != (type(mark), mark.mark)]
        self.marks = (*others, mark)

    def find_group_token(self, key: str) -> int:
        """Return the token under which the group of a shared hold has `key`. That of a semaphore is unknown, but is no fence."""
        fence = self.granted.fence
        if isinstance(fence, tuple):
            return fence[self.granted.keys.index(key)]
        return fence or self.granted.token


class TrackedSession(msgspec.Struct, eq=False, weakref=True):
    """A session as its client knows it.

    `ends_at` is the end of its lease on the client's clock, and `holds` are by token. `returns` counts the tries to put it back.
    """

    id: str
    ttl_ms: int
    owner: str | None
    ends_at: float
    holds: dict[int, TrackedHold] = {}
    newest_token: int = 0
    returns: int = 0

    def extend_lease(self, sent_at: float, remaining_ms: int) -> None:
        """Follow a response that tells the rest of the lease. The client's own deadline follows the same responses."""
        self.ends_at = max(self.ends_at, sent_at + remaining_ms / MS_PER_SECOND)


_all_sessions: Final = weakref.WeakValueDictionary[str, TrackedSession]()
"""The tracked sessions of all stores of the process. Another event loop releases a lock through its own store object."""


class GrantedHolds:
    """A thread-safe record of the sessions that a client has opened, and of the locks that it believes they hold."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._sessions: dict[str, TrackedSession] = {}
        self._prune_at = PRUNED_SESSIONS_MIN

    # -- recording

    def record_request(self, operation: Operation) -> None:
        """Note what `operation` may change. Call this before sending it."""
        if isinstance(operation, _ENDINGS):
            if hold := self.find_hold(operation.session, operation.token):
                hold.endings += 1
        elif not isinstance(operation, Acquire):
            self._record_other_request(operation)

    def _record_other_request(self, operation: Operation) -> None:
        match operation:
            case MarkAttempt(session, token):
                if hold := self.find_hold(session, token):
                    hold.add_mark(operation)
            case Cancel(session, request_id):
                for token, hold in self._copy_holds(session).items():
                    if hold.acquire.request_id == request_id:
                        hold.endings += 1
                        self._forget_hold(session, token)
            case OpenSession(session, ttl_ms, owner) if session not in self._sessions:
                ends_at = self._now() + ttl_ms / MS_PER_SECOND
                self._add_session(TrackedSession(session, ttl_ms, owner, ends_at))
            case CloseSession(session):
                self._sessions.pop(session, None)

    def record_no_effect(self, operation: Operation) -> None:
        """Note that a try of `operation` has certainly had no effect, so that renewals go on verifying its hold."""
        match operation:
            case Release(session, token) | Complete(session, token):
                if hold := self.find_hold(session, token):
                    hold.endings -= 1

    def record_success(self, operation: Operation, outcome: object, sent_at: float) -> None:
        """Track the hold that `operation` has started, or forget the one that it has ended."""
        if type(outcome) is Granted:
            acquire = cast("Acquire", operation)
            if session := self.find_session(acquire.session):
                session.holds.setdefault(outcome.token, TrackedHold(acquire, outcome, sent_at))
                session.newest_token = max(session.newest_token, outcome.token)
                session.extend_lease(sent_at, outcome.remaining_ms)
        elif type(outcome) is SessionOpened:
            self.record_renewal(outcome.session, sent_at, outcome.remaining_ms)
        else:
            self.record_end(operation)

    def record_end(self, operation: Operation) -> None:
        """Forget the hold of a release or a result, because the store no longer has it."""
        if isinstance(operation, _ENDINGS):
            self._forget_hold(operation.session, operation.token)

    def record_renewal(self, session_id: str, sent_at: float, remaining_ms: int) -> None:
        """Note what a request that was sent at `sent_at` has learned of a session's lease."""
        if session := self.find_session(session_id):
            session.extend_lease(sent_at, remaining_ms)

    def _forget_hold(self, session_id: str, token: int) -> None:
        if session := self.find_session(session_id):
            session.holds.pop(token, None)

    def _add_session(self, session: TrackedSession) -> None:
        if len(self._sessions) >= self._prune_at:
            now = self._now()
            for each in self._sessions.copy().values():
                if each.ends_at + each.ttl_ms / MS_PER_SECOND < now:  # no renewal is on its way
                    self._sessions.pop(each.id, None)
            self._prune_at = max(PRUNED_SESSIONS_MIN, 2 * len(self._sessions))
        _all_sessions[session.id] = self._sessions[session.id] = session

    # -- reading

    def find_session(self, session_id: str) -> TrackedSession | None:
        """Return a session of this process, if it is tracked."""
        return self._sessions.get(session_id) or _all_sessions.get(session_id)

    def find_live_holder(self, session_id: str) -> TrackedSession | None:
        """Return a session if it has a hold, and its lease has not ended at the client. Only such a session is put back."""
        session = self.find_session(session_id)
        is_holder = session is not None and session.holds and self._now() < session.ends_at
        return session if is_holder else None

    def find_hold(self, session_id: str, token: int) -> TrackedHold | None:
        """Return a hold, even one that is ending, if it is tracked."""
        session = self.find_session(session_id)
        return None if session is None else session.holds.get(token)

    def list_in_use(
        self, session_id: str, tokens: Iterable[int] | None = None
    ) -> list[TrackedHold]:
        """Return the holds of a session that are not ending, or those of them that have one of `tokens`."""
        holds = self._copy_holds(session_id)
        chosen = holds.values() if tokens is None else map(holds.get, tokens)
        return [each for each in chosen if each is not None and not each.endings]

    def keys_by_token(self, session_id: str) -> dict[int, tuple[str, ...]]:
        """Return the keys of each hold of a session that is not ending, by token."""
        return {each.granted.token: each.granted.keys for each in self.list_in_use(session_id)}

    def _copy_holds(self, session_id: str) -> dict[int, TrackedHold]:
        session = self.find_session(session_id)
        return {} if session is None else session.holds.copy()

    def find_longest_lease_ms(self) -> int:
        """Return the longest TTL among the client's live sessions that can have holds, or 0."""
        now = self._now()
        return max(
            (
                each.ttl_ms
                for each in self._sessions.copy().values()
                if now < each.ends_at and not (each.owner or "").startswith(HEARTBEAT_OWNER_PREFIX)
            ),
            default=0,
        )

    def build_result(self, operation: Complete) -> DoneResult:
        """Return the result that `operation` stores, with the key and argument digest of its `once` attempt if it has one.

        An attempt may lock several keys, but only one gets the result. This copy names that key even if the store loses its record.
        """
        hold = self.find_hold(operation.session, operation.token)
        attempt = None if hold is None else hold.acquire.terms.attempt
        work = None
        if attempt is not None:
            work = Work(attempt.key, None if attempt.any_digest else attempt.digest)
        return DoneResult(operation.result, operation.retain_ms, work)
