"""What the measurements themselves promise: when a clock begins, at which rate a load comes, that a run is a whole one."""

from __future__ import annotations

import resource
import signal
from pathlib import Path

import pytest

BENCH = Path(__file__).parents[2] / "bench"


@pytest.fixture(autouse=True)
def beside(monkeypatch: pytest.MonkeyPatch) -> None:
    """The programs find their neighbours beside them."""
    monkeypatch.syspath_prepend(str(BENCH))


class Clock:
    """Seconds, moved by whoever takes time."""

    def __init__(self) -> None:
        self.now = 0.0

    def perf_counter(self) -> float:
        return self.now


def test_a_round_trip_goes_to_another_process() -> None:
    """Both ends on one event loop would take half of the time."""
    import measuring

    def of_children() -> float:
        used = resource.getrusage(resource.RUSAGE_CHILDREN)
        return used.ru_utime + used.ru_stime

    before = of_children()
    assert measuring.round_trip_us(200) > 0
    assert of_children() > before


async def test_the_clock_of_a_failover_begins_with_the_signal(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Time 0: the signal is on its way. Time 1: the leader is gone. Time 1.5: somebody has a lock."""
    import failover

    clock = Clock()
    monkeypatch.setattr(failover, "time", clock)

    class Service:
        nodes = ("n1", "n2", "n3")
        is_led = True

        async def grant(self, node: str) -> bool:
            if not self.is_led:
                clock.now += 0.5
            return True

        def signal(self, node: str, number: signal.Signals) -> None:
            clock.now += 1.0
            self.is_led = False

    assert await failover.without(Service(), "n1", signal.SIGKILL) >= 1.5


def test_a_run_of_the_simulator_without_invariants_is_a_whole_one() -> None:
    """The same events, and the same verdict, as with them."""
    import simulator

    whole, _ = simulator.measured("hot-key", 0, simulator.STRETCH)
    with simulator.without_invariants():
        without, _ = simulator.measured("hot-key", 0, simulator.STRETCH)
    assert (without.verdict, without.events) == (whole.verdict, whole.events)
