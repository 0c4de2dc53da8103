"""The state that all fault injectors of a run share: counts of fired faults, delayed actions and temporary overrides.

If several faults override the same setting, the latest one applies, and the normal value returns only when all have ended.
Delayed actions are dropped once the cluster is healed.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable
    from typing import Any

    from holdfast_jepsen.nemesis.schedule import Fault
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.cluster import Cluster
    from holdfast_jepsen.sim.node.server import Server


class FaultContext:
    """Schedules the delayed actions of faults, and counts in `fired`, by kind, the faults that had an effect."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.fired: Counter[str] = Counter()
        self.points: Counter[tuple[str, str]] = Counter()
        """The number of fired faults, by kind of fault and crash point."""
        self.is_over = False
        self.ends_at = 1 << 62
        """The true time at which the fault phase ends and the cluster is healed."""
        self.on_fault: Callable[[], None] = lambda: None
        """Called when a fault begins."""
        self._overrides: dict[Hashable, dict[int, Any]] = {}
        """For each overridden setting, the values of the active overrides, by sequence number."""
        self._override_count = 0

    def count(self, kind: str) -> None:
        """Record that one fault of this kind has had an effect, unless the fault phase is over."""
        if not self.is_over:
            self.fired[kind] += 1

    def any_server(self, rng: Rng) -> Server:
        """Choose a random node, which may be down."""
        return rng.choice(self.cluster.servers)

    def after_fault(self, fault: Fault, action: Callable[..., object], *args: object) -> None:
        """Schedule `action(*args)` to run after the duration of `fault`, unless the fault phase is over by then."""
        self.after(fault.duration, action, *args)

    def after(self, delay: int, action: Callable[..., object], *args: object) -> None:
        """Schedule `action(*args)` to run after `delay` nanoseconds, unless the fault phase is over by then."""
        self.cluster.world.after(delay, self._unless_over, action, args)

    def override(
        self,
        duration: int,
        what: Hashable,
        put: Callable[[Any], object],
        value: object,
        rest: object,
    ) -> None:
        """Override a setting for a limited time.

        Args:
            duration: How long the override lasts, in nanoseconds.
            what: The key that identifies the setting among overlapping faults.
            put: The function that sets the setting.
            value: The value during the override.
            rest: The value to restore afterwards. If other overrides are still active, the latest of them applies instead.
        """
        held = self._overrides.setdefault(what, {})
        self._override_count += 1
        held[self._override_count] = value
        put(value)
        self.after(duration, self._end_override, self._override_count, what, put, rest)

    def _end_override(
        self, number: int, what: Hashable, put: Callable[[Any], object], rest: object
    ) -> None:
        held = self._overrides[what]
        del held[number]
        put(held[max(held)] if held else rest)

    def _unless_over(self, action: Callable[..., object], args: tuple[object, ...]) -> None:
        if not self.is_over:
            action(*args)
