"""What must have happened though nobody was told: grants and completions without an answer that others have seen.

All other unknown acquires may as well never have happened: nobody saw them, and a hold that nobody saw can have ended before
anything that it would forbid.

Rule: pure, and never more than is certain. Whose a token was, when it was asked for at the earliest, and which keys it holds
besides those on which it was seen, are bounds that hold for every acquire that it can have been. A reader whom nobody saw at all is
looked for on each key alone.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from holdfast_jepsen.history import Operation, Seen
from holdfast_jepsen.model.expiry import NEVER

if TYPE_CHECKING:
    from collections.abc import Sequence

UNTOLD = -1
"""The fence of a shared grant whose answer nobody got."""
NOBODY = "?"
"""The session of a grant that is known only from those who joined it."""


def inferred(keys: Sequence[str], operations: Sequence[Operation]) -> list[Operation]:
    """As operations that were answered, at the latest when somebody was told of them. `operations`: all that ask for any of
    `keys`. A grant that nobody can have asked for was called `NEVER`."""
    grants: dict[int, Operation] = {}
    for key in keys:
        mine = [each for each in operations if key in each.keys] if len(keys) > 1 else operations
        known = {each.token for each in mine if each.kind == "acquire" and each.token}
        named = _named(key, mine, known)
        for grant in named + _openers(key, mine, known | {each.token for each in named}):
            seen = grants.get(grant.token)
            grants[grant.token] = grant if seen is None else _both(seen, grant)
    unknown = [each for each in operations if _is_unknown_acquire(each)]
    if any(len(each.keys) > 1 for each in unknown):
        grants = {token: _whole(grant, unknown, keys) for token, grant in grants.items()}
    for key in keys:
        _not_before_they_were_called(
            [grants[token] for token in sorted(grants) if key in grants[token].keys],
            [each for each in unknown if key in each.keys],
        )
    return [*grants.values(), *_completions(operations)]


def unseen_from(key: str, operations: Sequence[Operation], inferences: Sequence[Operation]) -> int:
    """From when on somebody whom nobody saw may share the key: an unknown acquire that is none of the inferred ones."""
    readers = [each for each in operations if _is_unknown_acquire(each) and _is_reader(each)]
    calls = [each.called for each in readers if key in each.keys]
    seen = sum(_is_reader(each) and key in each.keys for each in inferences)
    return min(calls) if len(calls) > seen else NEVER


def fence_of(key: str, operation: Operation) -> int:
    """Of a grant; 0: it has none."""
    return operation.fences[operation.keys.index(key)] if operation.fences else 0


def _is_unknown_acquire(each: Operation) -> bool:
    return each.kind == "acquire" and each.result == "unknown"


def _is_reader(each: Operation) -> bool:
    return each.kind == "acquire" and each.shared and not each.limit


def _not_before_they_were_called(grants: list[Operation], unknown: list[Operation]) -> None:
    """Of one key. Tokens rise, so that n acquires had been called when the n-th of their tokens was granted."""
    asked = sorted(each.called for each in unknown if _is_reader(each))
    for number, grant in enumerate(filter(_is_reader, grants)):
        grant.called = max(grant.called, asked[number] if number < len(asked) else NEVER)


def _named(key: str, operations: Sequence[Operation], known: set[int]) -> list[Operation]:
    """Those whose token a refusal names, with the session. The n-th such token of a session lies between the call of its n-th
    unknown acquire and the first refusal that names it."""
    asked: dict[str, list[int]] = {}
    for each in operations:
        if _is_unknown_acquire(each):
            asked.setdefault(each.session, []).append(each.called)
    named: dict[int, tuple[Seen, int]] = {}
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
        grant.fences = ((token if token in opened else UNTOLD) if _is_reader(grant) else 0,)
        grants.append(grant)
    return grants


def _openers(key: str, operations: Sequence[Operation], known: set[int]) -> list[Operation]:
    """Those that must have begun a phase, because somebody joined it. Whose they were is not told."""
    joined: dict[int, int] = {}
    for each in operations:
        fence = fence_of(key, each)
        if fence > 0 and fence not in known:
            joined[fence] = min(joined.get(fence, NEVER), each.returned or NEVER)
    openers = []
    for token, returned in joined.items():
        opener = Operation(NOBODY, "acquire", (key,), NOBODY, 0, returned, "ok", token)
        opener.shared, opener.fences = True, (token,)
        openers.append(opener)
    return openers


def _both(one: Operation, other: Operation) -> Operation:
    """One grant that was seen on two keys."""
    named = other if one.session == NOBODY else one
    return replace(
        named,
        keys=one.keys + other.keys,
        fences=one.fences + other.fences,
        called=max(one.called, other.called),
        returned=min(one.returned or NEVER, other.returned or NEVER),
    )


def _whole(grant: Operation, unknown: Sequence[Operation], keys: Sequence[str]) -> Operation:
    """With the keys on which nobody saw it, and which every acquire asked for that it can have been."""
    asked = [
        set(each.keys)
        for each in unknown
        if grant.session in (each.session, NOBODY) and set(grant.keys) <= set(each.keys)
    ]
    if not asked:
        return grant
    more = tuple(key for key in keys if key in set.intersection(*asked) - set(grant.keys))
    fence = UNTOLD if _is_reader(grant) else 0
    return replace(grant, keys=grant.keys + more, fences=grant.fences + (fence,) * len(more))


def _completions(operations: Sequence[Operation]) -> list[Operation]:
    """Of which a refusal tells."""
    told: dict[int, int] = {}
    for each in operations:
        if each.result == "done":
            told[each.done] = min(told.get(each.done, NEVER), each.returned or NEVER)
    return [
        replace(each, returned=told[each.token], result="ok")
        for each in operations
        if each.kind == "complete" and each.result == "unknown" and each.token in told
    ]
