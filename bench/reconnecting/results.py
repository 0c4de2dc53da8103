"""The trials of a run, and the figures that follow from them.

A trial is stored as the fields of `trial.Trial`, with its `contender` and its `event`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from reconnecting.events import EVENTS

FIRST_SIZES: Final = {"baseline": 250, "this-tree": 2560, "etcd": 4000}
"""The contenders, and what two cores are expected to hold of each."""

Record = dict[str, Any]


def select_trials(trials: Sequence[Record], contender: str, event: str) -> list[Record]:
    """Return the trials of one search."""
    return [each for each in trials if (each["contender"], each["event"]) == (contender, event)]


def choose_start(trials: Sequence[Record], contender: str, event: str) -> int:
    """Return where a search starts: at the contender's result in the latest earlier event."""
    if (contender, event) == ("etcd", "silence"):
        return (
            0  # its client notices a silent node only after a lease, whatever the size of the fleet
        )
    for earlier in reversed(EVENTS[: EVENTS.index(event)]):
        if tried := select_trials(trials, contender, earlier):
            return int(summarize_search(tried)["clients"])
    return FIRST_SIZES[contender]


def summarize_search(trials: Sequence[Record]) -> Record:
    """Return the largest fleet that passed, or 0, with its handshakes, and every failure."""
    failures = [{"clients": t["clients"], "why": t["failure"]} for t in trials if t["failure"]]
    passed = [each for each in trials if not each["failure"]]
    if not passed:
        return {"clients": 0, "failures": failures}
    largest = max(passed, key=lambda each: each["clients"])
    return {
        "clients": largest["clients"],
        "handshakes_per_client": round(largest["handshakes_begun"] / largest["clients"], 2),
        "failures": failures,
    }


def summarize_fleets(trials: Sequence[Record]) -> dict[str, dict[str, Record]]:
    """Return the result of each search by event and contender, with its ratio to the baseline's if that is not 0."""
    fleets: dict[str, dict[str, Record]] = {}
    for event in EVENTS:
        searches = {name: select_trials(trials, name, event) for name in FIRST_SIZES}
        row = {name: summarize_search(tried) for name, tried in searches.items() if tried}
        if baseline := row.get("baseline", {}).get("clients"):
            for each in row.values():
                each["to_baseline"] = round(each["clients"] / baseline, 2)
        if row:
            fleets[event] = row
    return fleets
