"""Checks that the final answer to an acquire with a request id is final (guarantee G9), however late its other copies arrive.

* A refused acquire is never granted, and all its refusals have the same code.
* An acquire is granted at most once. It is not granted after its cancellation, or after an answer which says that it is over.

The grants are those of the log, so a grant counts even if nobody hears of it. The product makes one exception: once the
cluster has forgotten an ended session (`ended_sessions_max`), a late copy can create that session again.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from holdfast_jepsen.sim.checker.reused_sessions import (
    excuse_reuse,
    may_forget_sessions,
)
from holdfast_jepsen.workload.recorder import ACQUIRE, CANCEL, OPEN

if TYPE_CHECKING:
    from collections.abc import Iterator

    from holdfast.stores.connection.transport import Response
    from holdfast_jepsen.sim.nodes import Nodes

ENDED_CODES: Final = frozenset({"not_held", "session_expired", "no_such_session"})
"""The answers which say that an acquire is over, but not whether it was granted before."""


def is_final(response: Response) -> bool:
    """Return whether a response is a 2xx, or a 4xx without `retry_after_ms`."""
    body = response.body
    return response.code is None or (body["status"] < 500 and body.get("retry_after_ms") is None)


@dataclass(slots=True)
class _Acquire:
    """An acquire with the final answers to all its copies."""

    request: Any
    tokens: set[int] = field(default_factory=set)
    refusals: set[str] = field(default_factory=set)
    token_max: float = math.inf
    """The cluster's last token when the acquire was known to be refused or over."""
    is_cancelled: bool = False

    @property
    def is_implicit(self) -> bool:
        return self.request.ttl_ms is not None

    @property
    def keys(self) -> tuple[str, ...]:
        return tuple(self.request.keys or [self.request.key])

    def __str__(self) -> str:
        return f"acquire {self.request.request_id} of session {self.request.session}"


class FinalAnswerChecker:
    """Observes the requests and responses of the plain HTTP workers, and compares them with the grants of the log."""

    def __init__(self, cluster: Nodes) -> None:
        self.tokens_of_reused_sessions: set[int] = set()
        """After `check`: the tokens of the sessions that were created again after the cluster had forgotten them."""
        self._cluster = cluster
        self._acquires: dict[Any, dict[Any, _Acquire]] = {}
        """The acquires by session and request id."""
        self._openings: Counter[Any] = Counter()

    def record_request(self, request: Any) -> None:
        """Record that a worker is sending a copy of `request`."""
        if type(request) is OPEN:
            self._openings[request.session] += 1
        elif type(request) is ACQUIRE:
            acquire = _Acquire(request)
            self._acquires.setdefault(request.session, {}).setdefault(request.request_id, acquire)

    def record_response(self, request: Any, response: Response) -> None:
        """Record the response to a copy of `request`."""
        if type(request) not in (ACQUIRE, CANCEL) or not is_final(response):
            return
        acquire = self._acquires[request.session][request.request_id]
        if type(request) is CANCEL:
            self._record_cancellation(acquire, response.code)
        else:
            self._record_answer(acquire, response)

    def _record_cancellation(self, acquire: _Acquire, code: str | None) -> None:
        if code is None or code in ENDED_CODES:
            acquire.is_cancelled = True
            self._record_end(acquire)

    def _record_answer(self, acquire: _Acquire, response: Response) -> None:
        code = response.code
        if code is None:
            acquire.tokens.add(response.body["token"])
        elif code in ENDED_CODES or response.body.get("field") == "request_id":  # or is settled
            self._record_end(acquire)
        else:
            acquire.refusals.add(code)
            self._record_end(acquire)

    def _record_end(self, acquire: _Acquire) -> None:
        acquire.token_max = min(acquire.token_max, self._cluster.invariants.last_token)

    def check(self) -> list[str]:
        """Return the violations of a finished run, and tell the history about the grants that the exception allows."""
        grants: dict[str, dict[int, tuple[str, ...]]] = {}
        for token, (session, keys) in self._cluster.invariants.tokens.items():
            grants.setdefault(session, {})[token] = keys
        found: list[str] = []
        for session, by_id in self._acquires.items():
            acquires, granted = list(by_id.values()), grants.get(session, {})
            violations = list(_check_session(acquires, granted))
            was_created = bool(granted) if acquires[0].is_implicit else self._openings[session] > 1
            if violations and was_created and self._may_be_reused(acquires, granted):
                self.tokens_of_reused_sessions.update(granted)
                excuse_reuse(self._cluster.history, session, granted)
            else:
                found += violations
        return found

    def _may_be_reused(self, acquires: list[_Acquire], granted: dict[int, Any]) -> bool:
        """Return whether the cluster may have forgotten a session that has ended, so that a late copy met no trace of it.

        An implicit session ends only after a grant, so a first grant that follows a final answer is never excused.
        """
        first = acquires[0]
        is_too_late = first.is_implicit and min(granted) > first.token_max
        return not is_too_late and may_forget_sessions(self._cluster)


def _check_session(acquires: list[_Acquire], granted: dict[int, tuple[str, ...]]) -> Iterator[str]:
    """Yield a message for each answer to a session's acquires that was not final."""
    for each in acquires:
        if len(each.tokens) + len(each.refusals) > 1:
            answers = [*(f"token {token}" for token in sorted(each.tokens)), *sorted(each.refusals)]
            yield f"{each} got different final answers: {', '.join(answers)}"
        elif each.tokens and min(each.tokens) > each.token_max:
            yield f"{each} was granted token {min(each.tokens)} after it was over"
    reported = {token for each in acquires for token in each.tokens}
    unanswered = [each for each in acquires if not each.tokens and not each.refusals]
    unanswered.sort(key=lambda each: each.token_max)
    for token in sorted(granted.keys() - reported):
        keys = granted[token]
        cause = next((it for it in unanswered if it.keys == keys and token <= it.token_max), None)
        if cause is not None:
            unanswered.remove(cause)
        else:
            session = acquires[0].request.session
            yield f"token {token} was granted to session {session} after the final answer to its acquire of {', '.join(keys)}"
