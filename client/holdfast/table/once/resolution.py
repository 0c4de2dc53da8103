"""Decides whether an operator's `resolve` request may reopen a key or mark it as done. Shared by the lock table and SQL stores."""

from __future__ import annotations

from typing import NamedTuple

from holdfast.table.entities import Closure
from holdfast.table.once.doubts import repeats_operator_result
from holdfast.table.outcomes import UNCLEAN, Previous, is_unresolved_unclean_end


class ResolveDecision(NamedTuple):
    """The changes that an operator's `resolve` request should make to one key."""

    target: Closure | Previous | None = None
    """The closure or ended hold that the operator resolves, or None if nothing changes."""
    marks_last_hold: bool = False
    """Whether the last hold of the key is to be marked as resolved."""
    is_repeat: bool = False
    """Whether the key already has the operator's result, so that the request succeeds without a change."""


def decide_resolution(
    token: int, result: str | None, closure: Closure | None, last: Previous | None, *, is_held: bool
) -> ResolveDecision:
    """Decide whether an operator may reopen the key that was locked with `token`, or mark the key as done with `result`.

    `closure` is the key's done, in-doubt or delay record, and `last` describes the key's last lock. If `closure` is None, reopening
    requires that the last lock ended uncleanly and is unresolved, whereas a result is accepted for any unfinished work.
    """
    if result is not None and closure and repeats_operator_result(closure, result, token):
        return ResolveDecision(is_repeat=True)
    if result is not None and is_held:
        return ResolveDecision()
    named = last if last and last.token == token else None
    is_unclean = named is not None and is_unresolved_unclean_end(named)
    if closure and closure.token == token:
        return ResolveDecision(closure, is_unclean)
    is_unfinished = closure is None and named and (named.failed or named.ended in UNCLEAN)
    is_resolvable = is_unclean if result is None else is_unfinished
    return ResolveDecision(named, is_unclean) if is_resolvable else ResolveDecision()
