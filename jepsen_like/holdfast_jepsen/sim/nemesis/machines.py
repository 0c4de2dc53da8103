"""Faults of a single machine: disk errors, clock errors, and kills or pauses at exact points in its code.

I/O errors that a system call reports may hit any disk. Monotonic clocks drift only within the bound that leases tolerate.
Wall clocks may show any time.
"""

from __future__ import annotations

import errno
from functools import partial
from typing import TYPE_CHECKING

from holdfast_coordinator.raft.snapshot.snapshots import ATTACHMENTS_PREFIX
from holdfast_jepsen.nemesis.schedule import SUSPENSION_NS_MIN
from holdfast_jepsen.sim.node import disk_faults
from holdfast_jepsen.sim.node.crash_points import CRASH_POINTS, Trap
from holdfast_jepsen.sim.nodes import CLOCK_DRIFT_MAX
from holdfast_jepsen.units import SECOND

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from holdfast_jepsen.nemesis.schedule import Fault
    from holdfast_jepsen.rng import Rng
    from holdfast_jepsen.sim.client import SimClient
    from holdfast_jepsen.sim.nemesis.context import Actions, FaultContext
    from holdfast_jepsen.sim.node.server import Server

STROBES = 12
MAJORITY_SUSPENSION_CHANCE = 0.2
"""The probability that a suspension goes ahead although it leaves no majority running."""
TRAP_LIFETIME = 4 * SECOND
"""How long a trap stays set at a crash point. Some runs never reach some points, and an unused trap would block all others."""
LONG_PAUSE_SHARE = 0.25
"""The share of the pauses at a crash point that last as long as a machine suspension."""
WALL_JUMP_MS = 7 * 24 * 3600 * 1000
STORE_CRASH, STORE_STALL = "crash-in-store", "stalled-store"
"""The kinds of fault that need a node with a record store."""


class MachineFaults:
    """Injects the process, disk and clock faults of individual machines."""

    def __init__(self, context: FaultContext) -> None:
        self._context = context
        self._cluster = context.cluster
        self._world = context.cluster.world
        self.actions: Actions = {
            "kill-at-point": self._kill_at_point,
            "pause-at-point": self._pause_at_point,
            "disk-full": lambda f, r: self._disk_error(disk_faults.WRITES, errno.ENOSPC, f, r),
            "write-error": lambda f, r: self._disk_error(("write",), errno.EIO, f, r),
            "sync-error": lambda f, r: self._disk_error(disk_faults.SYNCS, errno.EIO, f, r),
            "slow-disk": self._slow_disk,
            "crash-at-step": self._crash_at_step,
            STORE_CRASH: self._crash_in_store,
            STORE_STALL: self._stall_store,
            "skew": lambda f, r: self._skew_clock(self._running, f, r, 1),
            "strobe": lambda f, r: self._skew_clock(self._running, f, r, STROBES),
            "skew-client": lambda f, r: self._skew_clock(self._cluster.clients, f, r, 1),
            "strobe-client": lambda f, r: self._skew_clock(self._cluster.clients, f, r, STROBES),
            "wall-jump": self._wall_jump,
            "suspend": self._suspend,
            "rolling-restart": self._rolling_restart,
            "upgrade": self._upgrade,
        }

    # The process.

    def _kill_at_point(self, fault: Fault, rng: Rng) -> None:
        def die(server: Server) -> None:
            self._context.after_fault(fault, server.start)
            server.crash(loses_power=rng.chance(0.5))

        self._at_point(fault, rng, die)

    def _pause_at_point(self, fault: Fault, rng: Rng) -> None:
        """Pause a node at an instrumented point in its code, briefly or for longer than an election and most leases."""

        def stand_still(server: Server) -> None:
            longer = SUSPENSION_NS_MIN * self._world.pace if rng.chance(LONG_PAUSE_SHARE) else 0
            server.block_for(fault.duration + longer)

        self._at_point(fault, rng, stand_still)

    def _at_point(self, fault: Fault, rng: Rng, happen: Callable[[Server], None]) -> None:
        """Call `happen` when a random node reaches one of the `CRASH_POINTS` in its code, and count the fault only then."""
        server = self._context.any_server(rng)
        if server.actor is None or server.has_step_fault or server.trap is not None:
            return
        point = rng.choice(CRASH_POINTS)

        def spring() -> None:
            self._context.count(fault.kind)
            self._context.points[fault.kind, point] += 1
            self._world.note(f"{server.name} {fault.kind} {point}")
            happen(server)

        trap = Trap(point, 1 + rng.below(3), spring)
        server.set_trap(trap)
        self._context.after(TRAP_LIFETIME * self._world.pace, self._remove_trap, server, trap)

    @staticmethod
    def _remove_trap(server: Server, trap: Trap) -> None:
        if server.trap is trap:
            server.clear_trap()

    def _suspend(self, fault: Fault, rng: Rng) -> bool:
        """Suspend a machine for longer than its peers keep its connections open, while its clock keeps running.

        A suspension that leaves no majority running is usually skipped, because such long outages would dominate many runs.
        """
        server = self._context.any_server(rng)
        if server.actor is None or server.actor.is_paused:
            return False
        awake = [s for s in self._cluster.servers if s.actor is not None and not s.actor.is_paused]
        has_majority = 2 * (len(awake) - 1) > len(self._cluster.servers)
        if not has_majority and not rng.chance(MAJORITY_SUSPENSION_CHANCE):
            return False
        server.pause(fault.duration + SUSPENSION_NS_MIN * self._world.pace)
        return True

    def _rolling_restart(self, fault: Fault, rng: Rng) -> bool:
        """Restart every node in random order, each a while after the previous one is back."""
        servers = self._cluster.servers
        for place, server in enumerate(rng.sample(servers, len(servers))):
            at = place * (fault.duration // 2 + SECOND * self._world.pace)
            self._context.after(at, server.kill)
            self._context.after(at + fault.duration // 4, server.start)
        return bool(self._running)

    def _upgrade(self, fault: Fault, rng: Rng) -> bool:
        """Stop a node that runs an old version, and restart it with the current version."""
        old = [server for server in self._cluster.servers if server.runs_old_version]
        if not old:
            return False
        server = rng.choice(old)
        server.upgrade()
        self._context.after_fault(fault, server.start)
        return True

    # The disk.

    def _disk_error(self, calls: tuple[str, ...], code: int, fault: Fault, rng: Rng) -> None:
        """Fail a node's next disk call among `calls`, or all of them if the disk is full. A failed sync loses its data."""
        server = self._context.any_server(rng)
        if server.actor is None or server.has_step_fault:
            return
        count = partial(self._context.count, fault.kind)
        error = disk_faults.DiskFault(calls, code, once=code != errno.ENOSPC, on_fire=count)
        server.set_disk_error(error)
        self._context.after_fault(fault, server.clear_disk_errors)
        self._context.after_fault(fault, server.start)

    def _crash(self, server: Server, kind: str, downtime: int, loses_power: bool) -> None:
        server.clear_disk_errors()
        self._context.count(kind)
        self._context.after(downtime, server.start)
        server.crash(loses_power=loses_power)

    def _crash_at_step(self, fault: Fault, rng: Rng) -> None:
        server = self._context.any_server(rng)
        if server.actor is not None and not server.has_step_fault:
            die = partial(self._crash, server, fault.kind, fault.duration, rng.chance(0.6))
            server.set_disk_error(disk_faults.crash_before_operation(1 + rng.below(8), die))

    def _crash_in_store(self, fault: Fault, rng: Rng) -> None:
        """Crash a node, usually by a power cut, shortly after it starts or finishes writing a new on-disk record database."""
        server = self._context.any_server(rng)
        if any(each.actor is None or each.has_step_fault for each in self._cluster.servers):
            return
        call, steps_max = rng.choice((("create", 60), ("rename", 5), ("rename", 15)))
        steps, downtime = rng.below(steps_max), min(fault.duration, SECOND * self._world.pace)
        die = partial(self._crash, server, fault.kind, downtime, rng.chance(0.8))
        server.set_disk_error(disk_faults.CrashAt(call, ATTACHMENTS_PREFIX, steps, die))

    def _stall_store(self, fault: Fault, rng: Rng) -> bool:
        """Make a follower receive a snapshot from the leader while it is still writing an older snapshot of its own.

        The follower's own snapshot is stalled, and the follower is partitioned away while its peers compact their logs.
        """
        del fault
        cluster, second = self._cluster, SECOND * self._world.pace
        server = rng.choice([each for each in cluster.servers if each is not cluster.leader])
        server.subprocesses.stalled_until = self._world.now + 7 * second // 2

        def fall_behind() -> None:
            server.take_snapshot()
            for other in cluster.servers:
                if other is not server:
                    for link in ((server.name, other.name), (other.name, server.name)):
                        if self._context.block_link(link, second):
                            cluster.network.reset(*link)
                    self._context.after(second // 4, other.take_snapshot)

        self._context.after(second // 2, fall_behind)
        return server.actor is not None

    def _slow_disk(self, fault: Fault, rng: Rng) -> bool:
        server = self._context.any_server(rng)
        put = partial(setattr, server, "sync_slowdown")
        self._context.override(
            fault.duration, ("slow-disk", server.name), put, rng.choice((5, 30)), 1
        )
        return server.actor is not None

    # Clocks.

    @property
    def _running(self) -> list[Server]:
        return [each for each in self._cluster.servers if each.actor is not None]

    def _skew_clock(
        self, among: Sequence[Server | SimClient], fault: Fault, rng: Rng, count: int
    ) -> bool:
        """Set a random clock to the fastest or slowest allowed rate, at random, `count` times during the fault."""
        if not among:
            return False
        set_rate, extremes = rng.choice(among).set_rate, (1 - CLOCK_DRIFT_MAX, 1 + CLOCK_DRIFT_MAX)
        set_rate(rng.choice(extremes))
        for place in range(1, count):
            self._context.after(fault.duration * place // count, set_rate, rng.choice(extremes))
        self._context.after_fault(fault, set_rate, rng.uniform(*extremes))
        return True

    def _wall_jump(self, fault: Fault, rng: Rng) -> bool:
        """Make a node's wall clock jump several times by up to a week in either direction, and then reset it."""
        server = self._context.any_server(rng)
        for place in range(STROBES):
            jump = rng.below(2 * WALL_JUMP_MS) - WALL_JUMP_MS
            self._context.after(
                fault.duration * place // STROBES, setattr, server, "wall_offset_ms", jump
            )
        self._context.after_fault(fault, setattr, server, "wall_offset_ms", 0)
        return server.actor is not None
