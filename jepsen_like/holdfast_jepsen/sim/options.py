"""The options of a simulated run, which override choices that are otherwise drawn from the run's random seed."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from holdfast_jepsen.nemesis import schedule
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim.client import SimClient

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from holdfast_jepsen.sim.cluster import Cluster
    from holdfast_jepsen.sim.node.server import NodeSettings
    from holdfast_jepsen.workload.parameters import WorkloadParameters


@dataclass(slots=True)
class RunOptions:
    """The options of a simulated run: overrides of its random choices, and hooks that replace parts of the system under test.

    Mutation testing uses the hooks to install a deliberate bug (a mutant).
    """

    settings: Callable[[NodeSettings], NodeSettings] = lambda settings: settings
    """Transforms the node settings that were drawn from the seed."""
    client_class: type[SimClient] = SimClient
    size: int = 0
    """The number of nodes, or 0 to draw it from the seed."""
    workload: str = ""
    """The name of the workload, or empty to draw it from the seed."""
    pace: int = 0
    """The factor on every period, or 0 to draw it from the seed."""
    fault_stretch: int = 1
    """The factor on the length of the fault phase."""
    kinds: tuple[str, ...] = ()
    """The only kinds of fault to inject, in quick succession, or empty to draw them from the seed."""
    only: tuple[int, ...] | None = None
    """The indexes of the scheduled faults to keep, or None to keep all."""
    plan: tuple[schedule.Fault, ...] | None = None
    """An explicit fault schedule with times at pace 1, or None to draw it from the seed."""
    membership_share: float = 0.2
    """The share of the runs with membership changes, unless the faults are given."""
    limit_change_share: float = 0.25
    """The share of the runs with changes of limits and quotas, unless the faults are given. The reference model checks them."""
    steered_share: float = 0.1
    """The share of the runs with scripted faults (`sim.nemesis.steering`), unless the faults are given."""
    around: Callable[[], contextlib.AbstractContextManager[Any]] = contextlib.nullcontext
    """Creates a context manager that encloses the run, for example to patch in a mutant."""
    model_checked_share: float = 0.5
    """The share of the runs that check every log entry against the reference model, which makes events about 20 % slower."""
    outage_share: float = 0.125
    """The share of the seeds that are outage runs, unless the faults, the pace or the workload are given."""
    older_backup_share: float = 0.3
    """The share of the runs of the `once` workload that restore an older backup. Every run of `once-without-verify` does so."""
    checks_progress: bool | None = None
    """Whether to run the clients of `sim.checker.progress`. With None they run, unless a scenario or a workload is given."""

    scenario: str | None = None
    """The name of a scenario of `sim.reach`, or empty for none. With None the seed decides, unless other options select the run."""
    thresholds: Mapping[str, object] = field(default_factory=dict)
    """Values for thresholds of `sim.sizes`, by name, that replace the drawn ones."""
    parameters: Callable[[WorkloadParameters, Rng], WorkloadParameters] = lambda drawn, rng: drawn
    """Transforms the workload parameters that were drawn from the seed, before they are scaled to the pace."""
    more_faults: Callable[..., list[schedule.Fault]] = lambda rng, begin, end, pace: []
    """Draws faults that are added to the schedule."""
    on_start: Callable[[Cluster, Rng], object] = lambda cluster, rng: None
    """Starts further workloads or checkers, just before the cluster starts."""
    on_restore: Callable[[Cluster, Rng], object] = lambda cluster, rng: None
    """Starts further workloads or checkers on a cluster that was restored from an older backup."""
    also_check: Callable[[int], list[str]] = lambda seed: []
    """Runs another simulation of the seed after the cluster's, and returns its violations."""

    @property
    def is_left_to_seed(self) -> bool:
        """Return whether the seed alone determines the run: these options at most install a deliberate bug or omit faults."""
        return self._copy_mutant_into(RunOptions()) == self

    def with_scenario(self, scenario: RunOptions) -> RunOptions:
        """Return the preset options `scenario`, with any deliberate bug (mutant) and fault filter (`only`) set on `self`."""
        return replace(
            self._copy_mutant_into(scenario),
            settings=lambda drawn: self.settings(scenario.settings(drawn)),
            checks_progress=bool(scenario.checks_progress),
        )

    def _copy_mutant_into(self, other: RunOptions) -> RunOptions:
        return replace(
            other,
            settings=self.settings,
            client_class=self.client_class,
            around=self.around,
            only=self.only,
        )

    def is_outage_run(self, seed: int) -> bool:
        """Return whether this seed tests availability under long faults, with the product's default timeouts and size limits."""
        if self.kinds or self.plan is not None:
            named = {*self.kinds, *(fault.kind for fault in self.plan or ())}
            return not named.isdisjoint(schedule.OUTAGE_KINDS)
        return not self.pace and not self.workload and Rng(seed, "outage").chance(self.outage_share)

    def with_nemesis(self, nemesis: str) -> RunOptions:
        """Return a copy of these options with the faults that a value of `--nemesis` selects."""
        kinds = schedule.parse_kinds(nemesis)
        return replace(self, only=()) if kinds is None else replace(self, kinds=kinds or self.kinds)
