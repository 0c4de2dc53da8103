"""What watchers were told, against what clients were answered.

Rule: pure; returns sentences, none if all is well. The story may lack what happened last, and what was no longer kept when a
watcher asked for it; within a stretch that it has whole, every answered grant, release and completion is told once, with its
keys, and tokens are granted in rising order.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from holdfast.table import EventRecord
    from holdfast_jepsen.history import History

ENDED = {"release": "released", "complete": "completed", "force": "forced"}


def check(
    history: History, story: Mapping[int, EventRecord], *, has_gaps: bool = True
) -> list[str]:
    """`story`: each revision that a watcher saw. Without gaps, all that happened since the first of them stands in it, though not
    under numbers that follow each other: it was asked for key by key."""
    found: list[str] = []
    revisions = sorted(story) if has_gaps else None
    granted: dict[int, EventRecord] = {}
    ended: dict[int, EventRecord] = {}
    highest = 0
    for revision in sorted(story):
        record = story[revision]
        if record.kind == "granted":
            if record.token <= highest:
                found.append(f"{revision}: token {record.token} was granted after {highest}")
            highest = max(highest, record.token)
            granted[record.token] = record
        elif record.kind == "ended":
            if record.token in ended:
                found.append(f"{revision}: token {record.token} ended a second time")
            ended[record.token] = record
    tokens = sorted(granted)
    later = _Later(history, granted)
    for each in history.operations:
        if each.result != "ok":
            continue
        if each.kind == "acquire" and each.token <= highest:
            told = granted.get(each.token)
            if told is None and not _grant_may_be_missing(each.token, tokens, granted, revisions):
                found.append(f"token {each.token} was granted, and watchers were not told")
            elif told is not None and told.keys != each.keys:
                found.append(f"token {each.token} was granted, and watchers were told {told}")
        how = ENDED.get(each.kind)
        if how is None or each.token not in granted or each.returned is None:
            continue
        told = ended.get(each.token)
        if told is None:
            behind = later.grant_after(each.returned)
            if behind is not None and _is_whole(granted[each.token].revision, behind, revisions):
                found.append(f"token {each.token} was {how}, and watchers were not told")
        elif told.ended != how:
            found.append(f"token {each.token} was {how}, and watchers were told {told.ended}")
    return found


def _is_whole(first: int, last: int, revisions: Sequence[int] | None) -> bool:
    """Whether the story has every revision from one that it has to another. None: it has no gaps."""
    return (
        revisions is None
        or bisect_left(revisions, last) - bisect_left(revisions, first) == last - first
    )


def _grant_may_be_missing(
    token: int,
    tokens: Sequence[int],
    granted: Mapping[int, EventRecord],
    revisions: Sequence[int] | None,
) -> bool:
    """Tokens rise: this grant stands between those of the tokens beside it, where a watcher may have missed something."""
    place = bisect_left(tokens, token)
    if place == 0:
        return (
            revisions is None
            or revisions[0] != 1
            or not _is_whole(1, granted[tokens[0]].revision, revisions)
        )
    before, behind = granted[tokens[place - 1]], granted[tokens[place]]
    return not _is_whole(before.revision, behind.revision, revisions)


class _Later:
    """Whoever knows of a grant knows of every end that had been answered when it was asked for."""

    def __init__(self, history: History, granted: Mapping[int, EventRecord]) -> None:
        asked = sorted(
            (each.called, granted[each.token].revision)
            for each in history.operations
            if each.kind == "acquire" and each.result == "ok" and each.token in granted
        )
        self._called = [called for called, _ in asked]
        self._first: list[int] = [revision for _, revision in asked]
        for place in range(len(asked) - 2, -1, -1):
            self._first[place] = min(self._first[place], self._first[place + 1])

    def grant_after(self, returned: int) -> int | None:
        """The first revision of a grant that was asked for after this instant; None: there is none."""
        place = bisect_left(self._called, returned + 1)
        return self._first[place] if place < len(self._first) else None
