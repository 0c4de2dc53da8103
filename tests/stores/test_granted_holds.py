"""Tests of `GrantedHolds`, the client's record of its grants, which each renewal compares with the store."""

from __future__ import annotations

import pytest

from holdfast.stores import granted_holds as granted
from holdfast.stores.granted_holds import GrantedHolds
from holdfast.table.outcomes import Granted


def hold(token: int, *keys: str) -> Granted:
    return Granted(token, token, keys, "exclusive", "s", 1000, (None,) * len(keys), 0)


def test_lock_released_during_a_renewal_is_not_reported_as_lost() -> None:
    """A lock that a client gives up while its lease renewal is in flight must not be reported as lost.

    time 0: the client starts a renewal while it holds three locks
    time 1: the client releases the first lock and cancels its request for the second
    time 2: the store reports all three as missing, and only the third counts as lost
    """
    holds = GrantedHolds()
    for request_id, token in enumerate((7, 8, 9)):
        holds.add("s", request_id, hold(token, "a", "b"))
    assert holds.keys_by_token("s") == {7: ("a", "b"), 8: ("a", "b"), 9: ("a", "b")}
    holds.forget_token("s", 7)
    holds.forget_request("s", 1)
    assert holds.filter_unreleased_tokens("s", {7, 8, 9}) == {9}
    holds.forget_session("s")
    assert holds.keys_by_token("s") == {}


def test_oldest_sessions_are_forgotten_when_the_tracked_session_limit_is_exceeded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(granted, "SESSIONS_MAX", 2)
    holds = GrantedHolds()
    for number in range(5):
        holds.add(f"s{number}", 1, hold(number + 1, "k"))
    assert [number for number in range(5) if holds.keys_by_token(f"s{number}")] == [3, 4]
