"""Tests that the simulator corrupts network frames and that the product's decoder rejects them."""

from __future__ import annotations

import pytest

from holdfast_coordinator.raft.core.messages import ENTRY_APPLICATION, Append, Vote
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim.net import codec

APPEND = Append(3, 1, 7, 2, 99, ((3, ENTRY_APPLICATION + b"an entry" * 20),))


@pytest.mark.parametrize(
    ("kind", "content"), [("raft", [Vote(3), APPEND]), ("application", [b"x"])]
)
def test_corrupted_frame_is_rejected_and_intact_frame_is_accepted(
    kind: str, content: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert all(codec.round_trip_corrupted(kind, content, Rng(seed)) is None for seed in range(500))
    monkeypatch.setattr(codec, "corrupt_frame", lambda frame, rng: frame)
    assert codec.round_trip_corrupted(kind, content, Rng(1)) == content


def test_frame_corruptor_produces_shorter_longer_and_reordered_frames() -> None:
    frame = bytes(range(100))
    found = [codec.corrupt_frame(frame, Rng(seed)) for seed in range(200)]
    assert frame not in found
    assert {(len(each) > 100) - (len(each) < 100) for each in found} == {-1, 0, 1}
    assert any(sorted(each) == sorted(frame) for each in found)
