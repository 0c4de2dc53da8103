"""Checkers that need no search: token order, queue fairness, refused acquires, session lifetimes, and conflicts at clients.

Each is a pure function that returns one message per violation.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from holdfast_jepsen.history.violations import Violation
from holdfast_jepsen.model.expiry import ExpiryBounds
from holdfast_jepsen.units import SECOND

if TYPE_CHECKING:
    from collections.abc import Mapping

    from holdfast_jepsen.history import Belief, History, Operation


def check_token_order(history: History) -> list[str]:
    """Report violations of real-time token order: a grant's token must exceed all tokens returned before it was requested.

    The order applies across all keys.
    """
    grants = [each for each in history.grants() if each.returned is not None]
    by_call = sorted(grants, key=lambda grant: grant.called)
    by_return = sorted(grants, key=lambda grant: grant.returned or 0)
    found: list[str] = []
    highest = position = 0
    for grant in by_call:
        while (by_return[position].returned or 0) < grant.called:
            highest = max(highest, by_return[position].token)
            position += 1
        if grant.token <= highest:
            what = f"{grant.process} got token {grant.token} after {highest} was known"
            found.append(Violation(what, grant.returned))
    return found


def check_queue_order(history: History) -> list[str]:
    """Report acquires that overtook a request already queued for one of their keys (the FIFO guarantee, G5).

    Only provable cases are reported: an acquire was sent after the Raft log showed the other request as queued, and yet was granted
    first.
    """
    found: list[str] = []
    latest: dict[str, Operation] = {}  # by key, the grant so far with the latest call
    for grant in sorted(history.grants(), key=lambda each: each.token):
        for key in grant.keys:
            before = latest.get(key)
            if before is not None and grant.queued is not None and before.called > grant.queued:
                what = (
                    f"{before.process} asked for {key} when {grant.process} had waited for it since {grant.queued / SECOND:.3f} s, "
                    f"and got token {before.token} before it, which got {grant.token}"
                )
                found.append(Violation(what, before.returned))
            if before is None or grant.called > before.called:
                latest[key] = grant
    return found


def check_refusals_had_no_effect(
    history: History, granted: Mapping[int, tuple[str, tuple[str, ...]]]
) -> list[str]:
    """Report grants in the Raft log that match neither a successful acquire nor one with an unknown outcome (guarantee G9).

    Such a grant means that a refused acquire took effect. `granted` maps each token in the log to its session and keys.
    """
    acquires = [each for each in history.operations if each.kind == "acquire"]
    known = {each.token for each in acquires if each.result == "ok"}
    unknown = Counter((each.session, each.keys) for each in acquires if each.result == "unknown")
    found: list[str] = []
    for token in sorted(granted.keys() - known):
        unknown[granted[token]] -= 1
        if unknown[granted[token]] < 0:
            session, keys = granted[token]
            found.append(
                f"token {token} was granted to session {session} on {', '.join(keys)}, which was told of no acquire that it was"
            )
    return found


def check_session_lifetimes(history: History) -> list[str]:
    """Report sessions that expired before their last acknowledged lease ran out, unless the client closed them (guarantee G4)."""
    ends = ExpiryBounds.from_history(history).by_session
    found: list[str] = []
    for each in history.operations:
        if each.kind == "told over" and (end := ends.get(each.session, 0)) > (each.returned or 0):
            early = (end - (each.returned or 0)) / SECOND
            what = f"{each.process} was told that its session was over, {early:.3f} s early"
            found.append(Violation(what, each.returned))
    return found


def check_mutual_exclusion(history: History) -> list[str]:
    """Report overlaps in which two clients believed that they held the same key, at least one exclusively (guarantee G3)."""
    by_key: dict[str, list[Belief]] = {}
    for belief in history.beliefs:
        by_key.setdefault(belief.key, []).append(belief)
    found: list[str] = []
    for key in sorted(by_key):
        longest: dict[bool, Belief] = {}  # the latest-ending exclusive and shared belief so far
        for belief in sorted(by_key[key], key=lambda each: (each.begun, each.token)):
            rivals = [longest.get(True)] + ([longest.get(False)] if belief.alone else [])
            for last in rivals:
                if last is None or belief.begun >= last.ended or _is_same_hold(last, belief):
                    continue
                what = (
                    f"tokens {last.token} and {belief.token} were both "
                    f"trusted to hold {key}, for {(min(last.ended, belief.ended) - belief.begun) / SECOND:.3f} s"
                )
                found.append(Violation(what, belief.begun))
            before = longest.get(belief.alone)
            if before is None or belief.ended > before.ended:
                longest[belief.alone] = belief
    return found


def check_permit_limits(history: History) -> list[str]:
    """Report the times at which more clients believed that they held a permit of a semaphore than it has."""
    limits = {(each.session, each.token): each.limit for each in history.grants() if each.limit}
    trusted: dict[str, list[Belief]] = {}
    found: list[str] = []
    for belief in sorted(history.beliefs, key=lambda each: (each.begun, each.token)):
        limit = limits.get((belief.process, belief.token))
        if limit is None or belief.ended <= belief.begun:
            continue
        others = [each for each in trusted.get(belief.key, ()) if each.ended > belief.begun]
        permits = trusted[belief.key] = [*others, belief]
        if len(permits) > limit:
            tokens = ", ".join(str(each.token) for each in permits)
            seconds = (min(each.ended for each in permits) - belief.begun) / SECOND
            what = f"tokens {tokens} were all trusted as permits of {belief.key}, whose limit is {limit}, for {seconds:.3f} s"
            found.append(Violation(what, belief.begun))
    return found


def _is_same_hold(one: Belief, other: Belief) -> bool:
    """Return whether two intervals in which a client believed that it held a lock belong to the same grant.

    The client is compared as well as the token, because a store that lost data may grant the same token again.
    """
    return (one.process, one.token) == (other.process, other.token)
