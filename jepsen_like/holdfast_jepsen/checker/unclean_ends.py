"""What holders asked for in the case that they end uncleanly, against what watchers were told.

* `refuse`: the key is granted to nobody before an operator has resolved it.
* `delay`: nor before that time has passed.
* `require_clean`: this grant is of a key whose last hold ended cleanly, or was resolved, as far as that is remembered.

Rule: pure; returns sentences. Only what lies within a stretch of the story without a gap is judged.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast.table.outcomes import UNCLEAN

if TYPE_CHECKING:
    from collections.abc import Mapping

    from holdfast.table import EventRecord
    from holdfast_jepsen.history import History, Operation


def check(history: History, story: Mapping[int, EventRecord]) -> list[str]:
    """`story`: each revision that a watcher saw."""
    asked = {each.token: each for each in history.operations if each.kind == "acquire"}
    found: list[str] = []
    unclean: dict[str, EventRecord] = {}
    """By key: how its last hold ended, if that was unclean and nobody has resolved it."""
    before = 0
    for revision in sorted(story):
        if revision != before + 1:
            unclean.clear()
        before, record = revision, story[revision]
        if record.kind == "granted":
            for key in record.keys:
                end = unclean.pop(key, None)
                wrong = end is not None and _wrong(record, end, asked)
                if wrong:
                    found.append(f"token {record.token} was granted on {key}, and {wrong}")
        elif record.kind == "ended" and record.ended in UNCLEAN:
            unclean.update(dict.fromkeys(record.keys, record))
        else:
            for key in record.keys:
                unclean.pop(key, None)
    return found


def _wrong(grant: EventRecord, end: EventRecord, asked: Mapping[int, Operation]) -> str:
    last, new = asked.get(end.token), asked.get(grant.token)
    if new is not None and new.require_clean and end.token > new.horizon:
        return f"asked for a clean one, and token {end.token} was {end.ended}"
    if last is None:
        return ""
    if last.on_unclean == "refuse":
        return f"token {end.token} was {end.ended}, which closes it until that is resolved"
    if last.on_unclean == "delay" and grant.cluster_ms < end.cluster_ms + last.delay_ms:
        return f"token {end.token} was {end.ended} less than {last.delay_ms} ms before"
    return ""
