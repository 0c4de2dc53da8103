"""Inference of grants and completions whose response was lost but whose effect other clients observed.

A completion is a release that also stores a result. An acquire with an unknown outcome whose hold no client observed is treated as
if it never happened, because that hold may have ended before any operation that it would conflict with.

The module is pure and infers only what is certain. If several acquires could have produced a grant, the inferred session, earliest
call time and set of keys are valid for all of them. Shared holders that no client observed are considered for each key separately.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from holdfast_jepsen.history import ObservedHolder, Operation
from holdfast_jepsen.model.expiry import NEVER

if TYPE_CHECKING:
    from collections.abc import Sequence

UNKNOWN_FENCE = -1
"""The placeholder for the fencing token of a shared grant whose response was lost."""
UNKNOWN_SESSION = "?"
"""The placeholder for the session of a shared grant that is known only from the fencing tokens of later readers."""


def infer_operations(keys: Sequence[str], operations: Sequence[Operation]) -> list[Operation]:
    """Return the grants and completions (releases that store a result) that must have happened although their responses were lost.

    Args:
        keys: The keys that are checked together.
        operations: All operations on any of `keys`.

    Returns:
        Successful operations, whose return time is when a client first observed their effect. A grant that no acquire could have
        produced has the call time `NEVER`.
    """
    grants: dict[int, Operation] = {}
    for key in keys:
        on_key = [each for each in operations if key in each.keys] if len(keys) > 1 else operations
        known = {each.token for each in on_key if each.kind == "acquire" and each.token}
        named = _infer_reported_holders(key, on_key, known)
        for grant in named + _infer_phase_openers(
            key, on_key, known | {each.token for each in named}
        ):
            seen = grants.get(grant.token)
            grants[grant.token] = grant if seen is None else _merge_grants(seen, grant)
    unknown = [each for each in operations if _is_unknown_acquire(each)]
    if any(len(each.keys) > 1 for each in unknown):
        grants = {token: _add_implied_keys(grant, unknown, keys) for token, grant in grants.items()}
    for key in keys:
        _tighten_call_times(
            [grants[token] for token in sorted(grants) if key in grants[token].keys],
            [each for each in unknown if key in each.keys],
        )
    return [*grants.values(), *_infer_completions(operations)]


def earliest_unobserved_reader(
    key: str, operations: Sequence[Operation], inferences: Sequence[Operation]
) -> int:
    """Return the earliest time at which `key` may have a shared holder that no client observed, or `NEVER` if it cannot have one.

    Such a holder comes from a shared acquire whose response was lost and whose grant is not among `inferences`.
    """
    readers = [each for each in operations if _is_unknown_acquire(each) and _is_reader(each)]
    calls = [each.called for each in readers if key in each.keys]
    seen = sum(_is_reader(each) and key in each.keys for each in inferences)
    return min(calls) if len(calls) > seen else NEVER


def fence_of(key: str, operation: Operation) -> int:
    """Return the fencing token that a shared grant reported for `key`, or 0 if it reported none."""
    return operation.fences[operation.keys.index(key)] if operation.fences else 0


def _is_unknown_acquire(each: Operation) -> bool:
    return each.kind == "acquire" and each.result == "unknown"


def _is_reader(each: Operation) -> bool:
    return each.kind == "acquire" and each.shared and not each.limit


def _tighten_call_times(grants: list[Operation], unknown: list[Operation]) -> None:
    """Raise the call times of one key's inferred shared grants, in place, to the tightest bound that is certain.

    `grants` is in token order. The n-th grant cannot have happened before n of the shared acquires in `unknown` were sent.
    """
    asked = sorted(each.called for each in unknown if _is_reader(each))
    for number, grant in enumerate(filter(_is_reader, grants)):
        grant.called = max(grant.called, asked[number] if number < len(asked) else NEVER)


def _infer_reported_holders(
    key: str, operations: Sequence[Operation], known: set[int]
) -> list[Operation]:
    """Infer grants whose response was lost from the holders that refused acquires and reads reported for `key`.

    Tokens in `known` are skipped. A session's n-th inferred grant happened after the session sent its n-th acquire with an unknown
    outcome, and before the first response that reported the token.
    """
    asked: dict[str, list[int]] = {}
    for each in operations:
        if _is_unknown_acquire(each):
            asked.setdefault(each.session, []).append(each.called)
    named: dict[int, tuple[ObservedHolder, int]] = {}
    for each in operations:
        for seen in each.holders:
            if seen.token not in known:
                before = named.get(seen.token, (seen, NEVER))[1]
                named[seen.token] = seen, min(before, each.returned or NEVER)
    opened = {fence_of(key, each) for each in operations}
    grants = []
    for token, (seen, returned) in sorted(named.items()):
        calls = asked.get(seen.session, [])
        called = min(calls) if calls else NEVER
        if calls:
            calls.remove(called)
        grant = Operation(
            seen.session, "acquire", (key,), seen.session, called, returned, "ok", token
        )
        grant.shared, grant.limit = seen.shared, seen.limit
        grant.fences = ((token if token in opened else UNKNOWN_FENCE) if _is_reader(grant) else 0,)
        grants.append(grant)
    return grants


def _infer_phase_openers(
    key: str, operations: Sequence[Operation], known: set[int]
) -> list[Operation]:
    """Infer the lost grants of readers that were first to take a shared lock on `key`.

    Readers that join a shared lock receive the first reader's token as their fencing token. That reveals the first reader's grant,
    but not its session. Tokens in `known` are skipped.
    """
    joined: dict[int, int] = {}
    for each in operations:
        fence = fence_of(key, each)
        if fence > 0 and fence not in known:
            joined[fence] = min(joined.get(fence, NEVER), each.returned or NEVER)
    openers = []
    for token, returned in joined.items():
        opener = Operation(
            UNKNOWN_SESSION, "acquire", (key,), UNKNOWN_SESSION, 0, returned, "ok", token
        )
        opener.shared, opener.fences = True, (token,)
        openers.append(opener)
    return openers


def _merge_grants(one: Operation, other: Operation) -> Operation:
    """Merge two inferences of the same grant that were made on different keys."""
    named = other if one.session == UNKNOWN_SESSION else one
    return replace(
        named,
        keys=one.keys + other.keys,
        fences=one.fences + other.fences,
        called=max(one.called, other.called),
        returned=min(one.returned or NEVER, other.returned or NEVER),
    )


def _add_implied_keys(
    grant: Operation, unknown: Sequence[Operation], keys: Sequence[str]
) -> Operation:
    """Return an inferred grant extended by the other keys that it must also cover.

    These are the keys common to all acquires in `unknown` that could have produced the grant.
    """
    asked = [
        set(each.keys)
        for each in unknown
        if grant.session in (each.session, UNKNOWN_SESSION) and set(grant.keys) <= set(each.keys)
    ]
    if not asked:
        return grant
    more = tuple(key for key in keys if key in set.intersection(*asked) - set(grant.keys))
    fence = UNKNOWN_FENCE if _is_reader(grant) else 0
    return replace(grant, keys=grant.keys + more, fences=grant.fences + (fence,) * len(more))


def _infer_completions(operations: Sequence[Operation]) -> list[Operation]:
    """Infer which `complete` requests succeeded although their response was lost: an "already done" refusal names their token."""
    observed_at: dict[int, int] = {}
    for each in operations:
        if each.result == "done":
            observed_at[each.done] = min(observed_at.get(each.done, NEVER), each.returned or NEVER)
    return [
        replace(each, returned=observed_at[each.token], result="ok")
        for each in operations
        if each.kind == "complete" and each.result == "unknown" and each.token in observed_at
    ]
