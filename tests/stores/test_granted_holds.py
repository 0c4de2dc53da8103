"""Tests of `GrantedHolds`, the client's record of its grants, which each renewal compares with the store."""

from __future__ import annotations

from holdfast.stores.granted_holds import PRUNED_SESSIONS_MIN, GrantedHolds
from holdfast.table.operations import Acquire, Cancel, CloseSession, OpenSession, Release
from holdfast.table.outcomes import Granted, Released


class Client:
    def __init__(self):
        self.now = 0.0
        self.holds = GrantedHolds(lambda: self.now)

    def take(self, session, *tokens, ttl_ms=10_000):
        self.holds.record_request(OpenSession(session, ttl_ms, None))
        for token in tokens:
            granted = Granted(token, token, ("k",), "exclusive", session, ttl_ms, (None,), 0)
            self.holds.record_success(Acquire(("k",), session, request_id=token), granted, self.now)


def test_lock_released_during_a_renewal_is_not_reported_as_lost():
    """A lock that a client gives up while its lease renewal is in flight must not be reported as lost.

    time 0: the client starts a renewal while it holds three locks
    time 1: the client releases the first lock and cancels its request for the second
    time 2: the store reports all three as missing, and only the third counts as lost
    """
    client = Client()
    client.take("s", 7, 8, 9)
    holds = client.holds
    assert holds.keys_by_token("s") == {7: ("k",), 8: ("k",), 9: ("k",)}
    holds.record_request(Release("s", 7))
    holds.record_request(Cancel("s", 8))
    assert [each.granted.token for each in holds.list_in_use("s", [7, 8, 9])] == [9]
    holds.record_request(CloseSession("s"))
    assert holds.keys_by_token("s") == {}


def test_session_is_a_live_holder_until_its_last_release_is_answered_or_its_lease_ends():
    client = Client()
    client.take("releasing", 1)
    client.take("stalled", 2)
    client.holds.record_request(release := Release("releasing", 1))
    assert client.holds.find_live_holder("releasing") is not None
    client.holds.record_success(release, Released(1), 0.0)
    assert client.holds.find_live_holder("releasing") is None
    assert client.holds.find_live_holder("stalled") is not None
    client.now = 10.0
    assert client.holds.find_live_holder("stalled") is None


def test_grant_extends_the_lease_as_it_does_in_the_client():
    client = Client()
    client.take("s")
    client.now = 5.0
    client.take("s", 1)
    client.now = 14.0
    assert client.holds.find_live_holder("s") is not None


def test_ended_sessions_are_forgotten_but_any_number_of_live_ones_is_kept():
    client = Client()
    live = [f"live {number}" for number in range(20 * PRUNED_SESSIONS_MIN)]
    for name in live:
        client.take(name, 1, ttl_ms=86_400_000)
    for number in range(10 * len(live)):
        client.take(f"ended {number}", 1, ttl_ms=1_000)
        client.now += 1.0
    assert all(map(client.holds.find_live_holder, live))
    assert len(client.holds._sessions) < 3 * len(live)
