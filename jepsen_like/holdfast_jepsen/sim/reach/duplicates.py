"""Coverage counters for duplicates that a leader answers without a log entry, and the preset that sends them to stale leaders."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from holdfast_coordinator.node.duplicates import DuplicateResponder
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.pace import STRETCH
from holdfast_jepsen.sim.probes import Probe
from holdfast_jepsen.sim.workload.duplicates import DuplicateWorkload

STALE_LEADERS: Final = "stale-leaders"

PROBES: Final[tuple[Probe, ...]] = (
    Probe("a duplicate is answered without a log entry", DuplicateResponder, "_respond",
          before=lambda responder, submission: submission in responder._unconfirmed),
    Probe("an unconfirmed duplicate goes to the log", DuplicateResponder, "_give_up", before=lambda _, submissions: submissions),
)  # fmt: skip

SCENARIOS: Final[dict[str, RunOptions]] = {
    STALE_LEADERS: RunOptions(
        pace=STRETCH,
        workload="queue",
        kinds=("isolate-leader", "pause-leader", "hand-over", "kill-leader"),
        parameters=lambda drawn, _: replace(drawn, clients=2),
        model_checked_share=0.0,
        on_start=lambda cluster, rng: DuplicateWorkload(cluster, rng).start(),
    ),
}
