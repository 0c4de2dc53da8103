"""Summarizes many runs: the overall verdict, the seeds, the simulated hours at each time scale, and fault coverage by workload.

The verdict is not valid if any seed's verdict is unknown, if a kind of fault was scheduled often but never had an effect, or if
every scenario has run and one of the rare situations in `sim.reach` was still never reached.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.checker import payments
from holdfast_jepsen.history.violations import (
    format_violation,
    sort_by_time,
)
from holdfast_jepsen.sim import reach

if TYPE_CHECKING:
    from holdfast_jepsen.sim.run import RunResult

NEVER_FIRED_MIN: Final = 200
"""A kind of fault scheduled this often must have fired. The bound is high, as some faults need a leader or a snapshot to fire."""
LISTED_FAILURES_MAX: Final = 1000
"""The most runs that the summary lists as not valid. `seeds.txt` lists every run."""
SITUATIONS: Final = tuple(dict.fromkeys(probe.situation for probe in reach.PROBES))
VERDICT_SEVERITY: Final = {"valid": 0, "unknown": 1, "invalid": 2}


@dataclass(slots=True)
class RunSummary:
    """Accumulates the results of many runs into counts and an overall verdict."""

    verdicts: Counter[str] = field(default_factory=Counter)
    planned: Counter[tuple[str, str]] = field(default_factory=Counter)
    """The number of scheduled faults, by kind of fault and workload. The empty workload has the total of each kind."""
    fired: Counter[tuple[str, str]] = field(default_factory=Counter)
    points: Counter[tuple[str, str]] = field(default_factory=Counter)
    """The number of fired faults, by kind of fault and crash point."""
    runs: Counter[str] = field(default_factory=Counter)
    """The number of runs, by workload."""
    virtual: Counter[int] = field(default_factory=Counter)
    """The simulated time in whole seconds, by pace."""
    payments: Counter[str] = field(default_factory=Counter)
    situations: Counter[str] = field(default_factory=Counter)
    """The number of times that each probed situation was met."""
    situation_runs: Counter[str] = field(default_factory=Counter)
    """The number of runs that met each probed situation."""
    scenarios: set[str] = field(default_factory=set)
    cpu_seconds: float = 0.0
    first: int | None = None
    last: int = 0
    failures: list[str] = field(default_factory=list)

    def add(self, outcome: RunResult) -> None:
        """Add the result of one run to the counts."""
        self.verdicts[outcome.verdict] += 1
        self.runs[outcome.workload] += 1
        for workload in (outcome.workload, ""):
            self.planned.update((fault.kind, workload) for fault in outcome.plan)
            self.fired.update((kind, workload) for kind in outcome.fired.elements())
        self.points += outcome.points
        self.situations += outcome.situations
        self.situation_runs.update(outcome.situations.keys())
        self.scenarios.add(outcome.scenario)
        self.payments.update(outcome.payments)
        self.virtual[outcome.pace] += round(outcome.virtual_seconds)
        self.cpu_seconds += outcome.cpu_seconds
        self.first = outcome.seed if self.first is None else self.first
        self.last = outcome.seed
        if outcome.verdict != "valid" and len(self.failures) < LISTED_FAILURES_MAX:
            self.failures.append(describe_failure(outcome))

    @property
    def virtual_hours(self) -> float:
        """Return the total simulated time of all runs, in hours."""
        return sum(self.virtual.values()) / 3600

    @property
    def never_fired(self) -> list[str]:
        """Return the kinds of fault that were scheduled often but never had an effect, either overall or under one workload."""
        return [
            f"{kind} under {workload}" if workload else kind
            for (kind, workload), planned in sorted(self.planned.items())
            if planned >= NEVER_FIRED_MIN and not self.fired[kind, workload]
        ]

    @property
    def never_met(self) -> list[str]:
        """Return the names of the rare situations in `sim.reach` that no run has reached.

        The list is empty until at least `SEEDS_PER_ROUND` runs have finished and every scenario has been among them.
        """
        is_round = self.verdicts.total() >= reach.SEEDS_PER_ROUND
        if not is_round or not self.scenarios >= reach.SCENARIOS.keys():
            return []
        return [each for each in SITUATIONS if not self.situations[each]]

    @property
    def verdict(self) -> str:
        """Return the worst verdict of any run: invalid is worse than unknown, which is worse than valid.

        Valid becomes unknown if there were no runs, or if they missed a kind of fault or a rare situation that they must cover.
        """
        if not self.verdicts:
            return "unknown"
        worst = max(self.verdicts, key=VERDICT_SEVERITY.__getitem__)
        return "unknown" if worst == "valid" and (self.never_fired or self.never_met) else worst

    def format_lines(self, elapsed: float) -> list[str]:
        """Return the summary as lines of text. `elapsed` is the wall-clock time of all runs, in seconds."""
        found = []
        for kind in sorted({kind for kind, _ in self.points}):
            at = (
                f"{point} {n}" for (each, point), n in sorted(self.points.items()) if each == kind
            )
            found.append(f"{kind}: {', '.join(at)}")
        if self.payments:
            found.append(payments.format_counts(self.payments))
        found += [f"never fired, so nothing is known of it: {each}" for each in self.never_fired]
        found += [f"never met, so nothing is known of it: {each}" for each in self.never_met]
        counts = ", ".join(f"{n} {verdict}" for verdict, n in sorted(self.verdicts.items()))
        found.append(f"{sum(self.verdicts.values())} seeds, {self.first} to {self.last}: {counts}")
        for pace, seconds in sorted(self.virtual.items()):
            periods = "the periods as shipped" if pace == 1 else f"{pace} times the periods"
            found.append(f"{seconds / 3600:.2f} virtual hours at {periods}")
        found.append(
            f"{self.virtual_hours:.2f} virtual hours in {elapsed:.0f} s: "
            f"{self.virtual_hours * 3600 / max(elapsed, 1e-9):.0f} an hour, "
            f"{self.virtual_hours * 3600 / max(self.cpu_seconds, 1e-9):.0f} an hour of one core"
        )
        return [*found, *self.failures, f"verdict: {self.verdict}"]

    def format_tables(self) -> list[str]:
        """Return two tables: how often each kind of fault was scheduled and fired, and how often each situation was met."""
        names = sorted(self.runs)
        heads = "".join(f"{name:>{len(name) + 2}}" for name in names)
        rows = [f"{'fault':17}{'planned':>8}{'fired':>8}{heads}"]
        for kind in sorted({kind for kind, _ in self.planned}):
            cells = "".join(f"{self.fired[kind, name]:{len(name) + 2}}" for name in names)
            planned, fired = self.planned[kind, ""], self.fired[kind, ""]
            rows.append(f"{kind:17}{planned:8}{fired:8}{cells}")
        runs = "".join(f"{self.runs[name]:{len(name) + 2}}" for name in names)
        rows.append(f"{'runs':17}{'':8}{self.runs.total():8}{runs}")
        rows += ["", f"{'times':>8}{'runs':>6}  situation"]
        return rows + [
            f"{self.situations[each]:8}{self.situation_runs[each]:6}  {each}" for each in SITUATIONS
        ]


def describe_failure(outcome: RunResult) -> str:
    """Describe an invalid or unknown run in one line, with its earliest violation or its first doubt."""
    first = sort_by_time(outcome.reasons)[0]
    why = format_violation(first) if outcome.verdict == "invalid" else first
    return f"seed {outcome.seed} is {outcome.verdict} ({outcome.scenario or outcome.workload}, {outcome.nodes} nodes): {why}"
