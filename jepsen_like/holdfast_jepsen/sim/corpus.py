"""The regression corpus: small JSON files that each hold a seed, its faults and the reason to keep it.

An entry specifies as much as it can, so that it changes little when the generators change. It has either `kinds` (the faults are
drawn from these kinds) or `plan` (an explicit fault schedule, as shrunk by Hypothesis). The tests replay every entry.

    {"seed": 8, "fault_seconds": 8.0, "kinds": ["truncate", "kill-leader"], "why": "..."}
    {"seed": 3, "fault_seconds": 6.0, "plan": [[4000000000, "power", 1500000000, 7]], "why": "..."}

Each fault in `plan` is [start time, kind, duration, seed of its random choices]. Times are nanoseconds at pace 1.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING

from holdfast_jepsen.nemesis.schedule import KINDS, Fault
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.run import RunResult, run

if TYPE_CHECKING:
    from pathlib import Path


@dataclass(frozen=True, slots=True)
class CorpusEntry:
    """A saved regression case for the simulator: a seed, its faults, and the reason to keep it.

    If neither `kinds` nor `plan` is set, the faults are drawn from the seed. The fields `workload`, `nodes` and `pace` are also
    drawn from the seed if they are empty or 0.
    """

    seed: int
    fault_seconds: float
    kinds: tuple[str, ...] = ()
    plan: tuple[Fault, ...] | None = None
    workload: str = ""
    nodes: int = 0
    pace: int = 0
    why: str = ""

    def run(self) -> RunResult:
        """Replay this corpus entry in the simulator."""
        run_options = RunOptions(
            size=self.nodes,
            workload=self.workload,
            pace=self.pace,
            kinds=self.kinds,
            plan=self.plan,
            scenario="",
        )
        return run(self.seed, run_options=run_options, fault_seconds=self.fault_seconds)


def write(entry: CorpusEntry, path: Path) -> None:
    """Write a corpus entry to `path` as JSON, creating the directory if necessary."""
    fields: dict[str, object] = {"seed": entry.seed, "fault_seconds": entry.fault_seconds}
    fields |= {
        name: value
        for name in ("kinds", "workload", "nodes", "pace")
        if (value := getattr(entry, name))
    }
    if entry.plan is not None:
        fields["plan"] = [[f.at, f.kind, f.duration, f.draw] for f in entry.plan]
    fields["why"] = entry.why
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(fields) + "\n", encoding="utf-8")


def read(path: Path) -> CorpusEntry:
    """Read a corpus entry from a JSON file.

    Raises:
        ValueError: The file is not JSON, or names an unknown kind of fault.
    """
    fields = json.loads(path.read_text(encoding="utf-8"))
    plan = fields.pop("plan", None)
    kinds = tuple(fields.pop("kinds", ()))
    faults = None if plan is None else tuple(Fault(*each) for each in plan)
    unknown = {*kinds, *(fault.kind for fault in faults or ())} - set(KINDS)
    if unknown:
        raise ValueError(f"{path} names faults that are not known: {', '.join(sorted(unknown))}")
    return CorpusEntry(**fields, kinds=kinds, plan=faults)
