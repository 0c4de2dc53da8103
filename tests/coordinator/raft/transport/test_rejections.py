"""Tests that rejected peer connections are counted, and that fixable causes are logged with a rate limit."""

from __future__ import annotations

import pytest

from holdfast_coordinator.raft.transport.rejections import LOG_REPEAT_SECONDS, RejectionLog


class Told:
    """The `RejectionLog` of node n1, together with the captured log output."""

    def __init__(self, caplog: pytest.LogCaptureFixture) -> None:
        self.rejections, self._log = RejectionLog("n1"), caplog

    def record(
        self, reason: str, *, peer: str | None = "n2", detail: str = "", now: float = 0.0
    ) -> str:
        """Record one rejection, and return the text that it logs."""
        self._log.clear()
        self.rejections.record(reason, peer=peer, at="10.0.0.9", detail=detail, now=now)
        return "\n".join(self._log.messages)


@pytest.fixture
def told(caplog: pytest.LogCaptureFixture) -> Told:
    return Told(caplog)


def test_rejection_log_names_peer_reason_and_remedy(told: Told) -> None:
    assert told.record("wrong secret") == (
        "n1 closed a connection with n2 (10.0.0.9): wrong secret; "
        "the peer has another cluster secret; configure the same secret on all nodes, or during a rotation "
        "finish each step on all nodes before the next"
    )
    said = told.record("certificate expired", peer=None, detail="yesterday")
    assert said.startswith(
        "n1 closed a connection with 10.0.0.9: certificate expired (yesterday); "
    )


def test_malformed_hello_is_counted_but_not_logged(told: Told) -> None:
    assert told.record("malformed hello") == told.record("malformed hello") == ""
    assert told.rejections.counts == {"malformed hello": 2}


def test_repeated_rejection_is_logged_again_only_after_interval(told: Told) -> None:
    assert told.record("wrong secret")
    assert not told.record("wrong secret", now=LOG_REPEAT_SECONDS - 1)
    assert told.record("another cluster", now=1)
    assert told.record("wrong secret", peer="n3", now=1)
    assert told.record("wrong secret", now=LOG_REPEAT_SECONDS)
    assert not told.record("wrong secret", now=LOG_REPEAT_SECONDS + 1)


def test_successful_connection_resets_rejection_log_suppression(told: Told) -> None:
    for peer in ("n2", "n3"):
        assert told.record("wrong secret", peer=peer)
    told.rejections.reset_suppression("n2")
    assert told.record("wrong secret", peer="n2")
    assert not told.record("wrong secret", peer="n3")
