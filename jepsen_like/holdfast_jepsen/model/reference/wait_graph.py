"""The reference model's deadlock detection, which rebuilds and searches the whole wait-for graph for each query.

A request waits for every request ahead of it in its queues, and for every hold with which it cannot share a key. A task, which is
a session and a context, waits for whatever any of its requests waits for. The holds of a semaphore with several permits create no
edges, because a waiter depends on none of them in particular.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast_jepsen.model.reference.records import ModelRequest, WaitEdge

if TYPE_CHECKING:
    from holdfast.table.outcomes import DeadlockEdge
    from holdfast_jepsen.model.reference.table import Table


def build_wait_edges(table: Table, asked: ModelRequest) -> list[WaitEdge]:
    """Return all edges of the wait-for graph as it would be if the new request `asked` joined the queues of its keys."""
    waiting = [*(each for each in table.waiting() if not table.has_ended(each)), asked]
    found = []
    for place, who in enumerate(waiting):
        for key in who.keys:
            ahead = [other for other in waiting[:place] if key in other.keys]
            found += [WaitEdge(who, key, None, other) for other in ahead]
            for hold in table.holding(key):
                exclusive = "exclusive" in (who.terms.mode, hold.terms.mode)
                if (exclusive or hold.terms.limit == 1) and not table.has_ended(hold):
                    found.append(WaitEdge(who, key, hold.token, hold))
    return found


def would_deadlock(table: Table, asked: ModelRequest) -> bool:
    """Return whether queueing the request `asked` would make it wait, directly or transitively, for a lock that its own task holds.

    A task is identified by a session and the request's `context` field.
    """
    if asked.context is None:
        return False
    relation = build_wait_edges(table, asked)
    reached = [asked]
    for who in reached:  # breadth-first: the list grows during the loop
        for step in relation:
            if step.waiter is not who:
                continue
            if step.token is None:
                following = [step.blocker]
            elif step.blocker.context is None:
                following = []
            elif _task(step.blocker) == _task(asked):
                return True
            else:
                following = [each for each in table.waiting() if _task(each) == _task(step.blocker)]
            reached += [each for each in following if each not in reached]
    return False


def is_valid_cycle(
    relation: list[WaitEdge], asked: ModelRequest, cycle: tuple[DeadlockEdge, ...]
) -> bool:
    """Return whether the deadlock cycle that the real lock table reported for the request `asked` exists in the graph `relation`.

    The cycle must start and end at the task (session and context) that sent `asked`. A step may skip the queue: it may lead from a
    request directly to a hold that blocks an earlier request for the same key.
    """
    through = [
        WaitEdge(behind.waiter, behind.key, ahead.token, ahead.blocker)
        for behind in relation
        for ahead in relation
        if behind.token is None and ahead.waiter is behind.blocker and ahead.key == behind.key
    ]
    relation = relation + [step for step in through if step.token is not None]
    if not cycle or (cycle[0].session, cycle[0].context) != _task(asked):
        return False
    following = [*((each.session, each.context) for each in cycle[1:]), _task(asked)]
    return all(
        any(
            _task(step.waiter) == (edge.session, edge.context)
            and step.waiter.owner == edge.owner
            and (step.key, step.token) == (edge.key, edge.token)
            and _task(step.blocker) == then
            for step in relation
        )
        for edge, then in zip(cycle, following, strict=True)
    )


def _task(request: ModelRequest) -> tuple[str, str | None]:
    return request.session, request.context
