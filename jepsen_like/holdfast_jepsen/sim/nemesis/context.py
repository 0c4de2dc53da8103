"""How the faults of a run go: which had an effect, what happens later, and what is put in place for a while.

Rule: of several faults that overlap on one thing the latest counts, and only the end of the last gives back what was there. Once
all is over, nothing that was to come happens.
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


class Course:
    """See the module. `fired` counts, by kind, the faults that had an effect."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.fired: Counter[str] = Counter()
        self.points: Counter[tuple[str, str]] = Counter()
        """By kind, at which of the named points it happened."""
        self.is_over = False
        self.ends_at = 1 << 62
        """When everything will be healed."""
        self.on_fault: Callable[[], None] = lambda: None
        """Called when a fault begins."""
        self._held: dict[Hashable, dict[int, Any]] = {}
        """What faults put in place for a while, in the order in which they did; see `hold`."""
        self._holds = 0

    def count(self, kind: str) -> None:
        """It has had an effect now."""
        if not self.is_over:
            self.fired[kind] += 1

    def any_server(self, rng: Rng) -> Server:
        """One of them."""
        return rng.choice(self.cluster.servers)

    def later(self, fault: Fault, action: Callable[..., object], *args: object) -> None:
        """When the fault is over."""
        self.after(fault.duration, action, *args)

    def after(self, delay: int, action: Callable[..., object], *args: object) -> None:
        """After so many nanoseconds, unless all is over by then."""
        self.cluster.world.after(delay, self._unless_over, action, args)

    def hold(
        self,
        duration: int,
        what: Hashable,
        put: Callable[[Any], object],
        value: object,
        rest: object,
    ) -> None:
        """`put(value)` for so many nanoseconds; then `put(rest)`, or what another fault has put on the same `what` meanwhile."""
        held = self._held.setdefault(what, {})
        self._holds += 1
        held[self._holds] = value
        put(value)
        self.after(duration, self._let_go, self._holds, what, put, rest)

    def _let_go(
        self, number: int, what: Hashable, put: Callable[[Any], object], rest: object
    ) -> None:
        held = self._held[what]
        del held[number]
        put(held[max(held)] if held else rest)

    def _unless_over(self, action: Callable[..., object], args: tuple[object, ...]) -> None:
        if not self.is_over:
            action(*args)
