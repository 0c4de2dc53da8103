"""What the terminal and the HTML report say about one simulated or live run."""

from __future__ import annotations

import textwrap
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from holdfast_jepsen.checker import payments
from holdfast_jepsen.history.violations import (
    format_violation,
    kind_of,
    sort_by_time,
    time_of,
)
from holdfast_jepsen.report.lanes import Bar
from holdfast_jepsen.units import SECOND

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from holdfast_jepsen.history import History
    from holdfast_jepsen.history.history import Operation
    from holdfast_jepsen.live.verdict import LiveResult
    from holdfast_jepsen.nemesis.schedule import Fault
    from holdfast_jepsen.sim.run import RunResult

KINDS_MAX = 5
"""The most kinds of violation in a summary. Later ones usually follow from the first."""
CHARACTERS_MAX = 160
"""The length at which a summary cuts off the violations after the first."""


@dataclass(slots=True)
class RunSummary:
    """The data that is reported about one simulated or live run.

    Attributes:
        command: The command line that repeats the run.
        bands: The interval of each fault: as scheduled in a simulated run, and as injected in a live run.
        faults: A line for each fault.
        situations: How often a simulated run met each probed situation.
        pace: The factor on every period of a simulated run.
    """

    title: str
    verdict: str
    reasons: list[str]
    facts: list[str]
    command: str
    history: History
    bands: list[Bar]
    faults: list[str]
    culprits: tuple[Operation, ...] = ()
    situations: Mapping[str, int] = field(default_factory=dict)
    pace: int = 1

    @property
    def violations(self) -> list[str]:
        """Return the violations from the earliest to the latest."""
        return sort_by_time(self.reasons) if self.verdict == "invalid" else []

    @property
    def first_violation_at(self) -> int | None:
        """Return the time of the earliest violation, if any has a time."""
        return next(map(time_of, self.violations), None)

    def summarize_reasons(self) -> list[str]:
        """Return the doubts about an unknown run, or the earliest violation of each kind with its time."""
        by_kind: dict[str, str] = {}
        for each in self.violations:
            by_kind.setdefault(kind_of(each), format_violation(each))
        shown = list(by_kind.values())[:KINDS_MAX]
        lines = shown[:1] + [textwrap.shorten(each, CHARACTERS_MAX) for each in shown[1:]]
        if more := len(self.violations) - len(lines):
            lines.append(f"and {more} more, listed under Violations in the HTML report")
        return lines or self.reasons


def summarize_simulated_run(
    outcome: RunResult, command: str, only: Sequence[int] | None = None
) -> RunSummary:
    """Build the report data for a simulated run. `only` has the numbers of its faults, if it ran only a part of its schedule.

    The timeline shows every fault that was due before the run ended, whether or not it took effect.
    """
    end = round(outcome.virtual_seconds * SECOND)
    healed = min(outcome.heal_at, end)
    bands = []
    for fault in (each for each in outcome.plan if each.at <= healed):
        until = min(fault.at + fault.duration, end if "pause" in fault.kind else healed)
        bands.append(Bar(fault.at, until, "fault", f"planned: {fault}", fault.kind))
    scenario = f", scenario {outcome.scenario}" if outcome.scenario else ""
    numbered = zip(only or range(len(outcome.plan)), outcome.plan, strict=False)
    return RunSummary(
        title=f"Seed {outcome.seed}",
        verdict=outcome.verdict,
        reasons=outcome.reasons,
        facts=[
            f"simulated: {outcome.workload} on {outcome.nodes} nodes{scenario}",
            f"{outcome.virtual_seconds:.1f} virtual seconds at pace {outcome.pace}, {outcome.events} events",
            *_format_counts(outcome),
            f"trace {outcome.trace_hash}",
        ],
        command=command,
        history=outcome.history,
        bands=bands,
        faults=[
            f"  #{number:<3} {fault}{'  (the run ended earlier)' if fault.at > end else ''}"
            for number, fault in sorted(numbered, key=lambda each: each[1].at)
        ],
        culprits=outcome.culprits,
        situations=outcome.situations,
        pace=outcome.pace,
    )


def summarize_live_run(outcome: LiveResult, seed: int, command: str) -> RunSummary:
    """Build the report data for a live run. The timeline shows the faults as they were injected, not as they were scheduled."""
    return RunSummary(
        title=f"Live run, seed {seed}",
        verdict=outcome.verdict,
        reasons=outcome.violations or outcome.doubts,
        facts=[
            *outcome.facts,
            "the seed repeats only the schedule of the faults, not the run",
            *_format_counts(outcome),
        ],
        command=command,
        history=outcome.history,
        bands=merge_actions(outcome.acts),
        faults=[f"{at / SECOND:8.3f} s  {fault.kind}: {what}" for fault, at, what in outcome.acts],
        culprits=outcome.culprits,
    )


def merge_actions(acts: Sequence[tuple[Fault, int, str]]) -> list[Bar]:
    """Return one band for each fault of a live run. It begins at the fault's first action, and covers all the others."""
    bands: dict[Fault, Bar] = {}
    for fault, at, what in acts:
        band = bands.get(fault, Bar(at, at + fault.duration, "fault", fault.kind, fault.kind))
        bands[fault] = replace(band, end=max(band.end, at), tooltip=f"{band.tooltip}\n{what}")
    return list(bands.values())


def _format_counts(outcome: RunResult | LiveResult) -> list[str]:
    fired = ", ".join(f"{kind} {count}" for kind, count in sorted(outcome.fired.items()))
    return [
        f"faults that fired: {fired or 'none'}",
        f"{len(outcome.history.operations)} operations, {len(outcome.history.answer_times())} of them answered",
        *([payments.format_counts(outcome.payments)] if outcome.payments else []),
    ]
