"""Lower bounds on when each lock hold, session and stored result may have expired or otherwise ended unnoticed by its client.

The bounds are conservative: any request may take effect as soon as it is sent, and node clocks may run fast by `CLOCK_DRIFT_MAX`.
The module is pure. `model.locks` uses the bounds to check responses.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from holdfast_jepsen.history import History, Operation

CLOCK_DRIFT_MAX = 0.01
"""The largest assumed rate error of a node's clock, as a fraction. The client's safety margin covers it."""
NEVER = 1 << 62
"""A time in nanoseconds that is later than any in a history."""

SESSION_OPERATION_KINDS = ("end", "cancel", "told over")
"""The operation kinds that concern a session rather than a key.

Each may end a hold at any time after its call, with or without a response, or reports that the session has ended.
"""


@dataclass(slots=True)
class ExpiryBounds:
    """The earliest times, in nanoseconds, at which holds and sessions may have ended without an acknowledged release."""

    by_token: dict[int, int] = field(default_factory=dict)
    by_session: dict[str, int] = field(default_factory=dict)
    done: dict[int, int] = field(default_factory=dict)
    """The earliest time at which the done record of each token may have expired, or been reopened."""
    repeated_releases: set[int] = field(default_factory=set)
    """The `id()` of each acknowledged release whose hold a session close or a cancel may already have ended.

    A repeated release is acknowledged too, so these do not prove that the lock was still held.
    """

    @classmethod
    def from_history(cls, history: History) -> ExpiryBounds:
        """Compute from a history the earliest time at which each hold, session and stored result may have ended."""
        timeline = cls()
        sessions, tokens = timeline.by_session, timeline.by_token
        for lease in history.leases:
            end = lease.sent + int(lease.ttl_ns * (1 - CLOCK_DRIFT_MAX))
            sessions[lease.session] = max(sessions.get(lease.session, 0), end)
        given_up = _Cancellations.from_history(history)
        for session, at in given_up.closed.items():
            sessions[session] = min(sessions.get(session, 0), at)
        for each in history.operations:
            if each.kind == "acquire" and each.token:
                tokens[each.token] = min(sessions.get(each.session, 0), given_up.earliest_end(each))
            for seen in each.holders:
                end = given_up.any_cancelled.get(seen.session, NEVER)
                tokens.setdefault(seen.token, min(sessions.get(seen.session, 0), end))
        reopenings: dict[str, list[Operation]] = {}
        for each in history.operations:
            if each.reopens and each.result in ("ok", "unknown"):
                reopenings.setdefault(each.keys[0], []).append(each)
        for each in history.operations:
            is_ok = each.kind == "release" and each.result == "ok"
            if is_ok and given_up.earliest_end(each) < (each.returned or 0):
                timeline.repeated_releases.add(id(each))
            is_open = each.result == "unknown" or id(each) in timeline.repeated_releases
            if each.kind in ("release", "complete", "force") and is_open:
                tokens[each.token] = min(tokens.get(each.token, NEVER), each.called)
            if each.kind == "complete":
                until = each.called + int(each.ttl_ns * (1 - CLOCK_DRIFT_MAX))
                for other in reopenings.get(each.keys[0], ()) if each.keys else ():
                    if other.result == "unknown" or other.token > each.token:
                        until = min(until, other.called)
                timeline.done[each.token] = min(timeline.done.get(each.token, NEVER), until)
        _end_implicit_sessions(history, sessions)
        return timeline


def _end_implicit_sessions(history: History, ends: dict[str, int]) -> None:
    """Lower the bound of each implicit session in `ends` to the first request that may have ended its only hold."""
    implicit = {it.session for it in history.operations if it.kind == "acquire" and it.ttl_ns}
    for each in history.operations:
        if each.kind in ("release", "complete", "cancel", "force") and each.session in implicit:
            ends[each.session] = min(ends.get(each.session, 0), each.called)


@dataclass(slots=True)
class _Cancellations:
    """The earliest call times of session closes and acquire cancellations, which end holds without a release."""

    closed: dict[str, int] = field(default_factory=dict)
    cancelled: dict[tuple[str, int], int] = field(default_factory=dict)
    any_cancelled: dict[str, int] = field(default_factory=dict)
    """The time of each session's first cancel, which may have ended any of its holds whose request id is unknown."""
    requests: dict[int, int] = field(default_factory=dict)
    """The request id of each token whose grant reached the client."""

    @classmethod
    def from_history(cls, history: History) -> _Cancellations:
        result = cls()
        for each in history.operations:
            session, request, called = each.session, (each.session, each.request), each.called
            if each.kind == "end":
                result.closed[session] = min(result.closed.get(session, NEVER), called)
            elif each.kind == "cancel":
                result.cancelled[request] = min(result.cancelled.get(request, NEVER), called)
                result.any_cancelled[session] = min(
                    result.any_cancelled.get(session, NEVER), called
                )
            elif each.kind == "acquire" and each.token:
                result.requests[each.token] = each.request
        return result

    def earliest_end(self, operation: Operation) -> int:
        """Return the earliest time at which a session close or a cancel may have ended the hold with this operation's token."""
        session, request = operation.session, self.requests.get(operation.token)
        cancelled = (
            self.any_cancelled.get(session, NEVER)
            if request is None
            else self.cancelled.get((session, request), NEVER)
        )
        return min(self.closed.get(session, NEVER), cancelled)
