"""Client-side tracking of granted locks, so that a renewal can detect holds that the store has lost.

    time 0  a worker is granted a lock; then a standby without this grant becomes the primary, or an older copy of the file returns
    time 1  the worker's session is older than that, so it still exists and is renewed; the lock is free, and another worker gets it
    time 2  without a comparison the first worker would continue for ever

Invariants:
* A hold is removed from this list when its release is SENT, so that a renewal that overtakes the release reports no loss.
* If a renewal finds holds missing, it asks `filter_unreleased_tokens` once more before it treats them as lost.
* The list has a maximum size. The loss of a hold that was evicted from the list is not detected.
* The list has no mutex, because calling threads and their signal handlers use it. Each access to a dict is one atomic call.
"""

from __future__ import annotations

import weakref
from typing import TYPE_CHECKING, Final

from holdfast.stores.base import DoneResult, Work
from holdfast.table.operations import Acquire, Cancel, CloseSession, Complete, Release
from holdfast.table.outcomes import Granted

if TYPE_CHECKING:
    from collections.abc import Iterable

    from holdfast.table.operations import Operation

SESSIONS_MAX: Final = 1_000
"""The maximum number of sessions tracked. A client has one, plus one per time-limited hold."""
ATTEMPTS_MAX: Final = 10_000
"""The maximum number of running `once` attempts that a client tracks. The oldest is forgotten first."""


class _SessionHolds(dict[int, "tuple[int, Granted]"]):
    """The request id and the grant of each hold of a session, by token."""


_all_sessions: Final = weakref.WeakValueDictionary[str, _SessionHolds]()
"""The tracked sessions of all stores of the process. Another event loop releases a lock through its own store object."""


class GrantedHolds:
    """A thread-safe record of the locks that a client believes it holds, by session, and of its running `once` attempts."""

    def __init__(self) -> None:
        self._sessions: dict[str, _SessionHolds] = {}
        self._attempts: dict[int, Work] = {}

    def record_request(self, operation: Operation) -> None:
        """Stop tracking the holds that `operation` ends. Call this before sending it."""
        match operation:
            case Release(session, token) | Complete(session, token):
                self.forget_token(session, token)
            case Cancel(session, int(request_id)):
                self.forget_request(session, request_id)
            case CloseSession(session):
                self.forget_session(session)

    def record_success(self, operation: Operation, outcome: object) -> None:
        """Track the hold and the `once` attempt that `operation` has started, or forget the attempt that it has ended."""
        match operation:
            case Release(_, token) | Complete(_, token):
                self._attempts.pop(token, None)
            case Acquire(request_id=int(request_id)) if type(outcome) is Granted:
                self.add(operation.session, request_id, outcome)
                if (attempt := operation.terms.attempt) is not None:
                    digest = None if attempt.any_digest else attempt.digest
                    self._attempts[outcome.token] = Work(attempt.key, digest)
                    if len(self._attempts) > ATTEMPTS_MAX:
                        self._attempts.pop(next(iter(self._attempts.copy())), None)

    def build_result(self, operation: Complete) -> DoneResult:
        """Return the result that `operation` stores, with the key and argument digest of its `once` attempt if it has one.

        An attempt may lock several keys, but only one gets the result. This copy names that key even if the store loses its record.
        """
        work = self._attempts.get(operation.token)
        return DoneResult(operation.result, operation.retain_ms, work)

    def add(self, session: str, request_id: int, granted: Granted) -> None:
        """Start tracking a granted lock."""
        if (holds := self._sessions.get(session)) is None:
            holds = _all_sessions[session] = self._sessions.setdefault(session, _SessionHolds())
        holds[granted.token] = request_id, granted
        if len(self._sessions) > SESSIONS_MAX:
            self.forget_session(next(iter(self._sessions.copy())))

    def forget_token(self, session: str, token: int) -> None:
        """Stop tracking a hold. Call this before sending its release."""
        if holds := self._sessions.get(session) or _all_sessions.get(session):
            holds.pop(token, None)

    def forget_request(self, session: str, request_id: int) -> None:
        """Stop tracking the hold of a request. Call this before sending its cancellation."""
        for token, (granted_to, _) in self._copy_holds(session).items():
            if granted_to == request_id:
                self.forget_token(session, token)

    def forget_session(self, session: str) -> None:
        """Stop tracking all holds of a session that is about to close or has ended."""
        self._sessions.pop(session, None)

    def keys_by_token(self, session: str) -> dict[int, tuple[str, ...]]:
        """Return the keys of each tracked hold of a session, by token."""
        return {token: each.keys for token, (_, each) in self._copy_holds(session).items()}

    def _copy_holds(self, session: str) -> dict[int, tuple[int, Granted]]:
        return holds.copy() if (holds := self._sessions.get(session)) else {}

    def filter_unreleased_tokens(self, session: str, missing: Iterable[int]) -> set[int]:
        """Return the tokens in `missing` that the client has not released in the meantime."""
        return set(missing) & self.keys_by_token(session).keys()
