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

from holdfast.stores.base import Work

if TYPE_CHECKING:
    from collections.abc import Iterable

    from holdfast.table.operations import Attempt
    from holdfast.table.outcomes import Granted

SESSIONS_MAX: Final = 1_000
"""The maximum number of sessions tracked. A client has one, plus one per time-limited hold."""
ATTEMPTS_MAX: Final = 10_000
"""The maximum number of running `once` attempts that a client tracks. The oldest is forgotten first."""


class _SessionHolds(dict[int, "tuple[int, Granted]"]):
    """The request id and the grant of each hold of a session, by token."""


_all_sessions: Final = weakref.WeakValueDictionary[str, _SessionHolds]()
"""The tracked sessions of all stores of the process. Another event loop releases a lock through its own store object."""


class GrantedHolds:
    """A thread-safe record of the locks that a client believes it holds, by session."""

    def __init__(self) -> None:
        self._sessions: dict[str, _SessionHolds] = {}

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


class RunningAttempts:
    """The key and argument digest of each running `once` attempt of a client, by token.

    An attempt may lock several keys, but only one gets the result. This copy names that key even if the store loses its record.
    """

    def __init__(self) -> None:
        self._work: dict[int, Work] = {}

    def add(self, token: int, attempt: Attempt | None) -> None:
        """Remember the key and argument digest of a granted `once` attempt under `token`. Do nothing if `attempt` is None."""
        if attempt is not None:
            self._work[token] = Work(attempt.key, None if attempt.any_digest else attempt.digest)
            if len(self._work) > ATTEMPTS_MAX:
                self.forget(next(iter(self._work.copy())))

    def find(self, token: int) -> Work | None:
        """Return the key and argument digest of the attempt with this token, or None if the hold is a plain lock."""
        return self._work.get(token)

    def forget(self, token: int) -> None:
        """Forget the `once` attempt with this `token`, because its lock has ended."""
        self._work.pop(token, None)
