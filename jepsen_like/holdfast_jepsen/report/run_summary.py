"""The input of the HTML report, and the conversions that build it from the result of a simulated or a live run."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from holdfast_jepsen.units import SECOND

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from holdfast_jepsen.history import History
    from holdfast_jepsen.history.history import Operation
    from holdfast_jepsen.live.run import LiveResult
    from holdfast_jepsen.sim.run import RunResult


@dataclass(frozen=True, slots=True)
class FaultBand:
    """A fault's interval on the report's timeline, in nanoseconds: as scheduled in a simulated run, as injected in a live run."""

    kind: str
    begin: int
    end: int
    tooltip: str


@dataclass(slots=True)
class RunSummary:
    """The data that the HTML report shows about one simulated or live run.

    Attributes:
        command: The command line that repeats the run.
        fired: The number of faults of each kind that took effect.
        shrunk: Lines that describe the minimal fault schedule, if the run was shrunk.
    """

    title: str
    verdict: str
    reasons: list[str]
    facts: list[str]
    command: str
    history: History
    bands: list[FaultBand]
    fired: Mapping[str, int]
    culprits: tuple[Operation, ...] = ()
    shrunk: list[str] = field(default_factory=list)


def summarize_simulated_run(
    outcome: RunResult, command: str, shrunk: Sequence[str] = ()
) -> RunSummary:
    """Build the report data for a simulated run. The timeline shows every scheduled fault, whether or not it took effect.

    `shrunk` lists the faults of the minimal schedule and the command that replays them.
    """
    return RunSummary(
        title=f"Seed {outcome.seed}",
        verdict=outcome.verdict,
        reasons=outcome.reasons,
        facts=[
            f"Simulated: {outcome.workload} on {outcome.nodes} nodes, {outcome.virtual_seconds:.1f} virtual seconds, "
            f"{outcome.events} events",
            f"{len(outcome.history.operations)} operations, {outcome.answered} of them answered",
            f"Trace {outcome.trace_hash}",
        ],
        command=command,
        history=outcome.history,
        bands=[FaultBand(f.kind, f.at, f.at + f.duration, f"planned: {f}") for f in outcome.plan],
        fired=outcome.fired,
        culprits=outcome.culprits,
        shrunk=list(shrunk),
    )


def summarize_live_run(outcome: LiveResult, command: str) -> RunSummary:
    """Build the report data for a live run. The timeline shows the faults as they were injected, not as they were scheduled."""
    before, during, after = outcome.rates
    return RunSummary(
        title=f"Live run, seed {outcome.seed}",
        verdict=outcome.verdict,
        reasons=outcome.reasons,
        facts=[
            f"Real processes: {outcome.workload} on {outcome.subject.description}",
            *filter(None, [outcome.subject.guarantees]),
            f"Faults from {outcome.phases[0] / SECOND:.1f} s to {outcome.phases[1] / SECOND:.1f} s",
            *([] if outcome.damage is None else [str(outcome.damage).capitalize()]),
            f"Answers a second: {before:.0f} before, {during:.0f} during, {after:.0f} after the faults",
        ],
        command=command,
        history=outcome.history,
        bands=[
            FaultBand(f.kind, at, at + f.duration, f"{f.kind}: {what}")
            for f, at, what in outcome.acts
        ],
        fired=outcome.fired,
        culprits=outcome.culprits,
    )
