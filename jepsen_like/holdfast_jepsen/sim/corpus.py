"""The regression corpus: small JSON files that each hold a seed, its faults and the reason to keep it.

An entry specifies as much as it can, so that it changes little when the generators change. It has either `kinds` (the faults are
drawn from these kinds) or `plan` (an explicit fault schedule, as shrunk by Hypothesis). The tests replay every entry.

    {"seed": 8, "fault_seconds": 8.0, "kinds": ["truncate", "kill-leader"], "why": "..."}
    {"seed": 3, "fault_seconds": 6.0, "plan": [[4000000000, "power", 1500000000, 7]], "why": "..."}

Each fault in `plan` is [start time, kind, duration, seed of its random choices]. Times are nanoseconds at pace 1.
"""

from __future__ import annotations

import msgspec

from holdfast_jepsen.nemesis.schedule import KINDS, Fault
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.run import RunResult, run


class CorpusEntry(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A saved regression case for the simulator: a seed, its faults, and the reason to keep it.

    If neither `kinds` nor `plan` is set, the faults are drawn from the seed. The fields `workload`, `nodes` and `pace` are also
    drawn from the seed if they are empty or 0. `mutant` names the scoreboard's mutant that restores the bug, if there is one.
    The tests require the entry to fail with it, because a seed may no longer trigger its bug after the simulator has changed.
    """

    seed: int
    fault_seconds: float
    kinds: tuple[str, ...] = ()
    plan: tuple[tuple[int, str, int, int], ...] | None = None
    workload: str = ""
    nodes: int = 0
    pace: int = 0
    scenario: str = ""
    why: str = ""
    mutant: str = ""

    def __post_init__(self) -> None:
        if unknown := {*self.kinds, *(kind for _, kind, _, _ in self.plan or ())} - set(KINDS):
            raise ValueError(f"these faults are not known: {', '.join(sorted(unknown))}")

    def run(self) -> RunResult:
        """Replay this corpus entry in the simulator."""
        run_options = RunOptions(
            size=self.nodes,
            workload=self.workload,
            pace=self.pace,
            kinds=self.kinds,
            plan=None if self.plan is None else tuple(Fault(*each) for each in self.plan),
            scenario=self.scenario,
        )
        return run(self.seed, run_options=run_options, fault_seconds=self.fault_seconds)
