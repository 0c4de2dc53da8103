"""Checkers that compare the lock table's listings, top-N queries and explanations with a brute-force scan of its state.

The product computes these views incrementally, so that they scale to a million locks. The checkers return violation messages.
"""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING

from holdfast.table.queries.top import TopKeysSearch, TopSessionsSearch
from holdfast.table.queries.views import explain_key, permit_all_keys
from holdfast.table.redis.redis_keys import describe_as_hold

if TYPE_CHECKING:
    from collections.abc import Iterator

    from holdfast.table.entities import Hold
    from holdfast.table.queries.scanning import KeyPageScan
    from holdfast.table.state import State


def all_holds(state: State) -> list[Hold]:
    """Return all current holds: those of sessions, and one for each key that was set through the Redis-compatible API."""
    held = [each for each in state.holds.values() if state.find_open_session(each.session)]
    return [*held, *(describe_as_hold(each) for each in state.redis if not state.is_overdue(each))]


def list_keys_in_use(state: State) -> list[str]:
    """Return all keys that are held or waited for, sorted."""
    held = (key for hold in all_holds(state) for key in hold.keys)
    waited = (key for waiter in state.waiters.values() for key in waiter.keys)
    return sorted({*held, *waited})


def check_page(state: State, page: KeyPageScan, after: str | None) -> str | None:
    """Check that a page of the key listing has exactly the held or awaited keys in its range, which starts after the key `after`.

    Return a violation message, or None. Call this as soon as the page is complete, before `state` changes.
    """
    end = page.following
    expected = [
        each
        for each in list_keys_in_use(state)
        if each > (after or "") and (not end or each <= end)
    ]
    if page.keys == expected:
        return None
    return f"a page after {after!r} lists {page.keys}, and {expected} are in use up to {end!r}"


def check_top_queries(state: State, limit: int, per_step: int) -> Iterator[str]:
    """Run the lock table's top-N queries, and yield a violation message for each whose result differs from a full sort.

    The queries rank keys by the age of their hold, keys by their number of waiters, and sessions.
    """
    holds = sorted(all_holds(state), key=lambda each: each.token)
    held: dict[str, tuple[int, int, int]] = {}
    for number, hold in enumerate(holds):
        for key in hold.keys:
            held.setdefault(key, (1, number, 0))
    # Two keys with the same first waiter rank equally, so either may come first.
    waited = {key: (0, -len(queue), min(queue)) for key, queue in state.queues.items()}
    for by, ranks in (("held", held), ("waiters", {**held, **waited})):
        keys = TopKeysSearch(by, ("",), limit, per_step, permits=permit_all_keys)  # type: ignore[arg-type]
        while not keys.step(state):
            pass
        yield from _compare_ranking(f"the first keys by {by}", keys.keys, ranks, limit)
    sessions = TopSessionsSearch(
        lambda session: session.ttl_ms > 0, limit, per_step, permits=permit_all_keys
    )
    while not sessions.step(state):
        pass
    waiters = (each.session for each in state.waiters.values())
    busy = dict.fromkeys(
        chain((hold.session for hold in state.holds.values()), waiters, state.sessions)
    )
    ranked = {
        session: (0, 0, number)
        for number, session in enumerate(busy)
        if state.find_open_session(session)
    }
    yield from _compare_ranking("the first sessions", list(sessions.found), ranked, limit)


def _compare_ranking(
    what: str, found: list[str], ranks: dict[str, tuple[int, int, int]], limit: int
) -> Iterator[str]:
    wanted = sorted(ranks, key=lambda each: ranks[each])[:limit]
    if [ranks.get(each) for each in found] != [ranks[each] for each in wanted]:
        yield f"{what} are {wanted}, and {found} are shown"


def check_explanation(state: State, key: str) -> Iterator[str]:
    """Yield a violation message for each exclusive waiter on `key` for which the `explain` query lists the wrong blocking holds."""
    explanation = explain_key(state, key, None, permits=permit_all_keys)
    for waiter, blockers in zip(
        state.queues.get(key, {}).values(), explanation.blockers, strict=False
    ):
        ways = {(k, hold.token) for hold in all_holds(state) for k in hold.keys if k in waiter.keys}
        shown_ways = {(each.key, each.token) for each in blockers}
        if waiter.terms.mode == "exclusive" and shown_ways != ways:
            yield f"{waiter.session} waits for {sorted(ways)}, and {sorted(shown_ways)} is shown"
