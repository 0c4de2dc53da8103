"""A small simulation of a node's load shedding, in which tenants take turns to flood a node whose log has stalled.

However long the stall lasts, the node must refuse the tenant that filled it, and admit an acquire from each of the others.
Those use the node only lightly beforehand, because heavy use just before a stall counts against a tenant's share too.
The clients of a simulated cluster cannot show this, because they have no identities.
"""

from __future__ import annotations

from typing import Final

from holdfast.table.operations import Acquire
from holdfast_coordinator.node.load_shedding import IN_FLIGHT_MAX, LoadShedder
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim.table.pair import expect
from holdfast_jepsen.sim.table.walk import catch_violation
from holdfast_jepsen.units import MILLISECOND

RUNS: Final = 10
FLOODS_PER_RUN: Final = 3
SAMPLE_INTERVAL: Final = 250 * MILLISECOND
ACQUIRE: Final = Acquire(("k",), "s" * 32)


def check_floods(seed: int) -> list[str]:
    """Simulate `RUNS` flooded nodes. Return a list with the first violation, if any."""
    for number in range(RUNS):
        name = f"flood run {number}"
        if violation := catch_violation(_Run(Rng(seed, name)).simulate):
            return [f"{name}: {violation}"]
    return []


class _Run:
    """One node's load shedding, its tenants, and the load that the node reports to it."""

    def __init__(self, rng: Rng) -> None:
        self._rng = rng
        self._tenants = [f"tenant-{number}" for number in range(rng.between(2, 4))]
        self._shedder = LoadShedder()
        self._now_ns = 0
        self._in_flight = 0
        self._applied = 0

    def simulate(self) -> None:
        """Alternate between light use by all tenants and a flood by one."""
        for _ in range(FLOODS_PER_RUN):
            self._serve_light_load()
            self._flood_during_stall(self._rng.choice(self._tenants))

    def _serve_light_load(self) -> None:
        for _ in range(self._rng.between(8, 40)):
            self._applied += self._in_flight
            self._in_flight = 0
            self._record_sample(oldest_ns=None)
            for tenant in self._tenants:
                expect(f"an idle node admits {tenant}", self._try_acquire(tenant), True)

    def _flood_during_stall(self, flooder: str) -> None:
        stalled_at_ns = self._now_ns
        for _ in range(IN_FLIGHT_MAX):
            self._try_acquire(flooder)
        for _ in range(self._rng.between(1, 120)):
            self._record_sample(oldest_ns=stalled_at_ns)
            # The limit still grows in the first samples of a stall.
            for _ in range(self._shedder.in_flight_max - self._in_flight):
                self._try_acquire(flooder)
        for tenant in self._tenants:
            is_admitted = self._try_acquire(tenant)
            expect(f"a node filled by {flooder} admits {tenant}", is_admitted, tenant != flooder)

    def _try_acquire(self, tenant: str) -> bool:
        is_admitted = self._shedder.try_admit(
            ACQUIRE, in_flight=self._in_flight, waiting=0, tenant=tenant
        )
        self._in_flight += is_admitted
        return is_admitted

    def _record_sample(self, oldest_ns: int | None) -> None:
        self._now_ns += SAMPLE_INTERVAL
        self._shedder.record_sample(self._now_ns, applied=self._applied, oldest_ns=oldest_ns)
