"""The state that all fault injectors of a run share: counts of fired faults, delayed actions and temporary overrides.

If several faults override the same setting, the latest one applies, and the normal value returns only when all have ended.
Delayed actions are dropped once the cluster is healed.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Hashable, Iterable
    from typing import Any

    from holdfast_jepsen.nemesis.schedule import Fault
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.cluster import Cluster
    from holdfast_jepsen.sim.node.server import Server

    Actions = dict[str, Callable[[Fault, Rng], bool | Generator[Any, Any] | None]]
    """The function that injects each kind of fault.

    It returns whether the fault had an effect, or None if it counts that later, or a script to queue (`sim.nemesis.scripts`).
    """


class FaultContext:
    """Schedules the delayed actions of faults, and counts in `fired`, by kind, the faults that had an effect."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.fired: Counter[str] = Counter()
        self.points: Counter[tuple[str, str]] = Counter()
        """The number of fired faults, by kind of fault and crash point."""
        self.ends_at = 1 << 62
        """The true time at which the fault phase ends and the cluster is healed."""
        self.on_fault: Callable[[], None] = lambda: None
        """Called when a fault begins."""
        self._overrides: dict[Hashable, dict[object, Any]] = {}
        """For each overridden setting, the values of the active overrides, oldest first."""

    def count(self, kind: str) -> None:
        """Record that one fault of this kind has had an effect, unless the fault phase is over."""
        if not self.cluster.is_healed:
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
        held, key = self._overrides.setdefault(what, {}), object()

        def end() -> None:
            del held[key]
            put(next(reversed(held.values()), rest))

        held[key] = value
        put(value)
        self.after(duration, end)

    def add_temporarily(self, duration: int, items: set[Any], item: Hashable) -> None:
        """Keep `item` in the set `items` for `duration` nanoseconds, or until an overlapping fault ends."""
        self.override(duration, (id(items), item), lambda act: act(item), items.add, items.discard)

    def block_link(self, link: tuple[str, str], duration: int) -> bool:
        """Block one direction of a link for `duration` nanoseconds, and return whether it was open before."""
        network = self.cluster.network
        is_new = not network.is_blocked(*link)

        def put(is_blocked: bool) -> None:
            if not is_blocked:
                network.unblock(*link)
            elif not network.is_blocked(*link):
                network.block(*link)

        self.override(duration, ("block", link), put, True, False)
        return is_new

    def cut_power(self, servers: Iterable[Server], fault: Fault, rng: Rng) -> bool:
        """Switch off the running nodes among `servers` for the duration of `fault`, and return whether there were any."""
        hit = [server for server in servers if server.actor is not None]
        for server in hit:
            server.lose_power(rng)
            self.after_fault(fault, server.start)
        return bool(hit)

    def request_transfer(self, leader: Server | None) -> bool:
        """Ask `leader` to transfer the leadership, as an operator would, and return whether there is a node to ask."""
        if leader is not None:
            self.cluster.world.after(0, leader.transfer_leadership, actor=leader.actor)
        return leader is not None

    def _unless_over(self, action: Callable[..., object], args: tuple[object, ...]) -> None:
        if not self.cluster.is_healed:
            action(*args)
