"""The decision on an operator's `resolve`, which the lock table and the SQL store share. Each of them applies the decision."""

from __future__ import annotations

from typing import NamedTuple

from holdfast.table.entities import Closure
from holdfast.table.history import is_unresolved_unclean_end
from holdfast.table.once.doubts import repeats_operator_result
from holdfast.table.outcomes import UNCLEAN, Previous


class ResolveDecision(NamedTuple):
    """The effect of a `resolve` on one key."""

    target: Closure | Previous | None = None
    """The closure or ended hold that the operator resolves, or None if nothing changes."""
    marks_last_hold: bool = False
    """Whether the last hold of the key is to be marked as resolved."""
    is_repeat: bool = False
    """Whether the key already has the operator's result, so that the request succeeds without a change."""


def decide_resolution(
    token: int, result: str | None, closure: Closure | None, last: Previous | None, *, is_held: bool
) -> ResolveDecision:
    """Decide on a request to reopen the key of the hold `token`, or to mark that key as done if there is a `result`.

    `last` is the key's last ended hold. Without a closure, reopening needs an unresolved unclean end, whereas a result may be
    given for any unfinished work.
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
