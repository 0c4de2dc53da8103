"""Tests that the checker of watch events demands the last events of a run, unless they were evicted or are not due yet."""

from __future__ import annotations

import pytest

from holdfast.table.event_log import EventRecord
from holdfast_jepsen.checker import watches
from holdfast_jepsen.checker.watches import CaughtUp
from holdfast_jepsen.history import History, Operation

HISTORY = History(
    [
        Operation("c1", "acquire", ("k",), "s", 10, 11, "ok", token=1),
        Operation("c1", "release", ("k",), "s", 20, 21, "ok", token=1),
        Operation("c1", "acquire", ("k",), "s", 30, 31, "ok", token=2),
        Operation("c1", "release", ("k",), "s", 40, 41, "ok", token=2),
    ]
)
EVENTS = [
    EventRecord(1, "granted", 0, 0, 1, ("k",)),
    EventRecord(2, "ended", 0, 0, 1, ("k",), ended="released"),
    EventRecord(3, "granted", 0, 0, 2, ("k",)),
    EventRecord(4, "ended", 0, 0, 2, ("k",), ended="released"),
]


@pytest.mark.parametrize(
    ("received", "caught_up", "missing"),
    [
        pytest.param(4, CaughtUp(50, 4), [], id="complete"),
        pytest.param(3, CaughtUp(50, 3), ["2 was released"], id="last release"),
        pytest.param(2, CaughtUp(50, 2), ["2 was granted"], id="last grant"),
        pytest.param(0, CaughtUp(50, 0), ["1 was granted", "2 was granted"], id="no event"),
        pytest.param(3, CaughtUp(35, 3), [], id="release acknowledged later"),
        pytest.param(2, CaughtUp(25, 2), [], id="grant acknowledged later"),
        pytest.param(3, CaughtUp(50, 4), [], id="release evicted"),
        pytest.param(2, CaughtUp(50, 4), [], id="grant evicted"),
    ],
)
def test_missing_last_event_is_a_violation_once_watchers_have_caught_up(
    received: int, caught_up: CaughtUp, missing: list[str]
) -> None:
    events = {each.revision: each for each in EVENTS[:received]}
    assert watches.check(HISTORY, events, caught_up=caught_up) == [
        f"token {each}, and watchers were not told" for each in missing
    ]


def test_grant_of_token_zero_without_any_event_is_a_violation() -> None:
    history = History([Operation("c1", "acquire", ("k",), "s", 10, 11, "ok", token=0)])
    assert watches.check(history, {}, caught_up=CaughtUp(50, 0)) == [
        "token 0 was granted, and watchers were not told"
    ]
