"""Coverage counters which show that `sim.checker.progress` has judged during a fault, and a preset with long faults."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from holdfast.table.limits.definitions import Limits
from holdfast_jepsen.nemesis.schedule import Fault
from holdfast_jepsen.sim.checker.progress import ANSWER, EVENT, FREE_KEY, READ, ProgressChecker
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.probes import Probe
from holdfast_jepsen.sim.sizes import SHIPPED
from holdfast_jepsen.units import MILLISECOND

if TYPE_CHECKING:
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.node.server import NodeSettings

CUT_OFF_WATCHES: Final = "cut-off-watches"
FAULT_NS: Final = 8_000 * MILLISECOND
"""The length of a fault. It exceeds `PROGRESS_WITHIN` by an election and a pause of the client that causes the events."""
SECOND_FAULT_AFTER_NS: Final = 12_000 * MILLISECOND
"""The time by which the nodes are connected again, and the watches have returned to their first nodes."""


def _draw_long_faults(rng: Rng, begin: int, end: int, pace: int) -> list[Fault]:
    """Draw a schedule that cuts one node off and then freezes one. Each may be the leader."""
    del end, pace
    choices = (("isolate", "isolate-leader"), ("pause", "pause-leader"))
    return [
        Fault(begin + turn * SECOND_FAULT_AFTER_NS, rng.choice(kinds), FAULT_NS, rng.bits())
        for turn, kinds in enumerate(choices)
    ]


def _keep_events(drawn: NodeSettings) -> NodeSettings:
    """Give the event log its shipped size, because a watch whose events are evicted starts again, and then lacks nothing."""
    shipped = Limits()
    sizes = {name: getattr(shipped, name) for name in ("trail_blocks_max", "trail_bytes_max")}
    return replace(drawn, limits=replace(drawn.limits, **sizes))


def _probe_progress(what: str) -> Probe:
    return Probe(
        f"a client that reaches a majority gets {what} during a fault",
        ProgressChecker,
        "record_progress",
        before=lambda checker, got: got == what and checker.is_judging_a_fault,
    )


PROBES: Final[tuple[Probe, ...]] = tuple(map(_probe_progress, (EVENT, ANSWER, READ, FREE_KEY)))
SCENARIOS: Final[dict[str, RunOptions]] = {
    CUT_OFF_WATCHES: RunOptions(
        pace=1,
        size=3,
        workload="hot-key",
        parameters=lambda drawn, _: replace(drawn, clients=2),
        settings=_keep_events,
        thresholds={"EVENT_BLOCK_RECORDS": SHIPPED, "EVENT_BLOCK_KEYS": SHIPPED},
        model_checked_share=0.0,
        kinds=("skew",),
        more_faults=_draw_long_faults,
        checks_progress=True,
    ),
}
