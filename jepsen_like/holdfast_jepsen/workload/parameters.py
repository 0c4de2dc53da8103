"""What distinguishes one workload from another: how many clients, which locks, for how long, and how often what."""

from __future__ import annotations

from dataclasses import dataclass, replace

from holdfast import wire
from holdfast_jepsen.units import SECOND

TIMES = ("ttl_ms", "waits_ms", "retain_ms", "think_ms", "work_ms")


@dataclass(frozen=True, slots=True)
class Mix:
    """One workload. Probabilities are of one round of a client."""

    name: str
    clients: int
    keys: tuple[str, ...]
    ttl_ms: tuple[int, int]
    waits_ms: tuple[int, ...]
    several: float = 0.0
    """An acquire of two keys at once."""
    implicit: float = 0.0
    shared: float = 0.0
    limit: int = 0
    """Permits of every key of a semaphore workload; 0: no semaphores."""
    complete: float = 0.0
    """A hold is not released: its work is done."""
    retain_ms: tuple[int, int] = (1000, 2500)
    forget: float = 0.05
    """A hold with a lease of its own is not released, but left to it."""
    overstay: float = 0.1
    """Work goes on for longer than the lease."""
    bounded: float = 0.15
    """A lock is asked for with `max_hold`, of the length of a lease: it has a session of its own, which is not renewed, and left to
    its lease, if the work goes on for longer."""
    strict: float = 0.0
    """A hold that says what becomes of its keys if it ends uncleanly, or that wants the last one to have ended cleanly. Only where
    an operator looks after the locks."""
    checkpoints: float = 0.0
    """A hold that stores how far its work has come, some times."""
    pairs: float = 0.3
    """A process has two tasks, which share a session."""
    crowd: int = 0
    """Sessions that each process has besides, each with a lock that nobody else wants. All are opened at once and have leases of
    one length, so that they are renewed at once, and together after a pause or an election."""
    hang_up: float = 0.04
    """A caller is gone before its lock is granted, or while it waits; nobody can ask again for it."""
    close: float = 0.05
    think_ms: tuple[int, int] = (5, 150)
    work_ms: tuple[int, int] = (5, 120)
    options: bool = False
    """Some report their progress, and some enter a lock again that they have."""
    attempts: int = 4
    timeout_ns: int = 1 * SECOND
    pace: int = 1
    """All times are multiplied already; for what is not in here."""

    def stretched(self, pace: int) -> Mix:
        """The same at another pace."""
        times = {name: tuple(each * pace for each in getattr(self, name)) for name in TIMES}
        return replace(self, **times, timeout_ns=self.timeout_ns * pace, pace=pace)  # type: ignore[arg-type]

    def on_store(self) -> Mix:
        """What every other store has too: one holder of a lock, in a session as long as the library allows."""
        low, high = (max(each, wire.TTL_MS_MIN) for each in self.ttl_ms)
        return replace(self, ttl_ms=(low, high), implicit=0.0, shared=0.0)
