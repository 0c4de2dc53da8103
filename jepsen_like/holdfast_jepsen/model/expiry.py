"""From when on each hold may have ended, and each result may have been forgotten, though nobody was told.

Rule: pure, and careful: whatever clients asked for may have happened from its call on, and clocks of nodes may run fast by `DRIFT`.
It does not know what the locks answered; `model` does.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from holdfast_jepsen.history import History, Operation

DRIFT = 0.01
"""Clocks of nodes are trusted to run true within this part; what the client's margin is for."""
NEVER = 1 << 62

ENDS = ("end", "cancel", "told over")
"""What is asked of no key: it may end a hold at any time after its call, answered or not; or says that it has ended."""


@dataclass(slots=True)
class Timeline:
    """From when on each hold may have ended without an answered release."""

    by_token: dict[int, int] = field(default_factory=dict)
    by_session: dict[str, int] = field(default_factory=dict)
    done: dict[int, int] = field(default_factory=dict)
    """From when on the completed work of each token may be forgotten."""
    repeats: set[int] = field(default_factory=set)
    """Answered releases (by `id`) of holds that a close of their session, or a cancel, may have released already: what is released
    is acknowledged again, so they do not show that it was held."""

    @classmethod
    def of(cls, history: History) -> Timeline:
        """Of a whole history."""
        timeline = cls()
        sessions, tokens = timeline.by_session, timeline.by_token
        for lease in history.leases:
            end = lease.sent + int(lease.ttl_ns * (1 - DRIFT))
            sessions[lease.session] = max(sessions.get(lease.session, 0), end)
        given_up = _GivenUp.of(history)
        for session, at in given_up.closed.items():
            sessions[session] = min(sessions.get(session, 0), at)
        for each in history.operations:
            if each.kind == "acquire" and each.token:
                tokens[each.token] = min(sessions.get(each.session, 0), given_up.at(each))
            for seen in each.holders:
                end = given_up.any_cancelled.get(seen.session, NEVER)
                tokens.setdefault(seen.token, min(sessions.get(seen.session, 0), end))
        for each in history.operations:
            is_ok = each.kind == "release" and each.result == "ok"
            if is_ok and given_up.at(each) < (each.returned or 0):
                timeline.repeats.add(id(each))
            is_open = each.result == "unknown" or id(each) in timeline.repeats
            if each.kind in ("release", "complete", "force") and is_open:
                tokens[each.token] = min(tokens.get(each.token, NEVER), each.called)
            if each.kind == "complete":
                until = each.called + int(each.ttl_ns * (1 - DRIFT))
                timeline.done[each.token] = min(timeline.done.get(each.token, NEVER), until)
        return timeline


@dataclass(slots=True)
class _GivenUp:
    """What clients themselves have asked to end besides by releases: sessions that they closed, acquires that they cancelled."""

    closed: dict[str, int] = field(default_factory=dict)
    cancelled: dict[tuple[str, int], int] = field(default_factory=dict)
    any_cancelled: dict[str, int] = field(default_factory=dict)
    """By session: the first. It may have been that of any hold of which nobody knows under which name it was granted."""
    requests: dict[int, int] = field(default_factory=dict)
    """Under which name each token was granted, where the grant was answered."""

    @classmethod
    def of(cls, history: History) -> _GivenUp:
        made = cls()
        for each in history.operations:
            session, about, called = each.session, (each.session, each.request), each.called
            if each.kind == "end":
                made.closed[session] = min(made.closed.get(session, NEVER), called)
            elif each.kind == "cancel":
                made.cancelled[about] = min(made.cancelled.get(about, NEVER), called)
                made.any_cancelled[session] = min(made.any_cancelled.get(session, NEVER), called)
            elif each.kind == "acquire" and each.token:
                made.requests[each.token] = each.request
        return made

    def at(self, operation: Operation) -> int:
        """From when on the hold of this operation's token may have ended so."""
        session, request = operation.session, self.requests.get(operation.token)
        cancelled = (
            self.any_cancelled.get(session, NEVER)
            if request is None
            else self.cancelled.get((session, request), NEVER)
        )
        return min(self.closed.get(session, NEVER), cancelled)
