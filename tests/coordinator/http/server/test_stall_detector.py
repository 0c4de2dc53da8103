"""Tests that the watchdog distinguishes a hung call from slow calls and from a paused process."""

from __future__ import annotations

import importlib.util

import pytest

from holdfast.protocol.cluster.stalls import StallCause
from holdfast_coordinator.stalls.calls import _DISK_MODULES, BlockingCall
from holdfast_coordinator.stalls.detector import (
    SAMPLE_SECONDS,
    SLOW_CALL_MEMORY_SECONDS,
    StallDetector,
)

SYNC = BlockingCall(StallCause.DISK, "sync")


class Timeline:
    """A `StallDetector` driven by a virtual clock."""

    def __init__(self) -> None:
        self.detector = StallDetector()
        self.now = 1_000.0

    def run(self, seconds: float, call: BlockingCall | None) -> tuple[bool, bool]:
        """Sample `call` for `seconds`, and return the detector's `(is_stalled, is_hung)`."""
        for _ in range(round(seconds / SAMPLE_SECONDS)):
            self.now += SAMPLE_SECONDS
            self.detector.record_sample(self.now, call)
        return self.detector.is_stalled, self.detector.is_hung


def test_hung_fsync_causes_refusals_then_disconnects_until_it_returns():
    timeline = Timeline()
    assert timeline.run(0.5, SYNC) == (False, False)
    assert timeline.run(0.3, SYNC) == (True, False)
    assert timeline.run(2.5, SYNC) == (True, True)
    assert timeline.run(0.1, None) == (False, False)
    assert timeline.run(0.8, SYNC) == (True, False), "a hang earns the next one no patience"


@pytest.mark.parametrize("seconds", [0.5, 1.0, 2.0, 2.5])
def test_steadily_slow_disk_is_not_reported_as_stalled_after_its_first_fsync(seconds):
    timeline = Timeline()
    assert not timeline.run(seconds, SYNC)[1]
    for _ in range(100):
        timeline.run(0.1, None)
        assert timeline.run(seconds, SYNC) == (False, False)
    assert timeline.run(3.0, SYNC) == (True, True), "a slow disk can still hang"


def test_stall_threshold_returns_to_normal_some_time_after_a_slow_fsync():
    timeline = Timeline()
    timeline.run(2.0, SYNC)
    timeline.run(SLOW_CALL_MEMORY_SECONDS + 1, None)
    assert timeline.run(0.8, SYNC) == (True, False)


def test_consecutive_short_blocking_calls_do_not_add_up_to_a_stall():
    timeline = Timeline()
    for number in range(10):
        assert timeline.run(0.5, SYNC._replace(stack=(("vote", number),))) == (False, False)


def test_process_pause_is_not_reported_as_a_stall():
    timeline = Timeline()
    timeline.run(0.1, SYNC)
    timeline.now += 600
    assert timeline.run(0.2, SYNC) == (False, False)


def test_non_storage_call_has_longer_stall_threshold():
    timeline, call = Timeline(), BlockingCall(StallCause.OTHER, "apply")
    assert timeline.run(2.9, call) == (False, False)
    assert timeline.run(0.3, call) == (True, True)


@pytest.mark.parametrize("module", _DISK_MODULES)
def test_module_whose_stalls_are_blamed_on_the_disk_exists(module: str) -> None:
    """When a node's event loop stalls, a watchdog blames the disk if the blocked code is in one of a list of modules.

    The list holds module names as strings, so renaming one of those modules would silently break that diagnosis.
    """
    assert importlib.util.find_spec(module) is not None
