"""The parameters of a workload: its clients, keys and durations, and the probability of each operation."""

from __future__ import annotations

from dataclasses import dataclass, replace

from holdfast import wire
from holdfast_jepsen.units import SECOND

DURATION_FIELDS = ("ttl_ms", "waits_ms", "retain_ms", "think_ms", "work_ms")


@dataclass(frozen=True, slots=True)
class WorkloadParameters:
    """The parameters of one workload.

    Probabilities apply to each iteration of a client's loop. A pair of numbers is a range from which a random value is drawn.
    """

    name: str
    clients: int
    keys: tuple[str, ...]
    ttl_ms: tuple[int, int]
    waits_ms: tuple[int, ...]
    several: float = 0.0
    """The probability that an acquire takes two keys at once."""
    implicit: float = 0.0
    """The probability that a lock is acquired with an implicit session, which is never renewed."""
    shared: float = 0.0
    """The probability that a lock is acquired in shared mode."""
    limit: int = 0
    """The number of permits of each key in a semaphore workload, or 0 for no semaphores."""
    complete: float = 0.0
    """The probability that a hold ends with a done record instead of a release."""
    retain_ms: tuple[int, int] = (1000, 2500)
    forget: float = 0.05
    """The probability that a hold with its own lease is left to expire instead of being released."""
    overstay: float = 0.1
    """The probability that the work takes longer than the lease."""
    bounded: float = 0.15
    """The probability that a lock has a `max_hold` of one TTL. Its own session is not renewed, and expires if the work overruns."""
    strict: float = 0.0
    """The probability that an acquire sets `on_unclean` or `require_clean`. It needs an operator who resolves closed keys."""
    checkpoints: float = 0.0
    """The probability that an exclusive hold stores a checkpoint, and then each further one."""
    pairs: float = 0.3
    """The probability that a process runs two tasks that share a session."""
    crowd: int = 0
    """The number of extra sessions per process, each of which holds an uncontended lock.

    They open together with the same TTL, so their renewals coincide, also after a pause or an election.
    """
    hang_up: float = 0.04
    """The probability that a caller without a request id disconnects while its acquire is being decided or is queued."""
    close: float = 0.05
    """The probability that a task ends. Its process then opens a new session, once all its tasks have ended."""
    think_ms: tuple[int, int] = (5, 150)
    work_ms: tuple[int, int] = (5, 120)
    options: bool = False
    """Whether some holds report progress, and some re-enter their lock."""
    extra_renewals: float = 0.0
    """The probability that a hold turns on the overlapping renewals of `holdfast lock` for its session."""
    attempts: int = 4
    timeout_ns: int = 1 * SECOND
    pace: int = 1
    """The factor by which the durations in these parameters are already multiplied. Other durations need it too."""

    def at_pace(self, pace: int) -> WorkloadParameters:
        """Return a copy with every duration multiplied by `pace`."""
        times = {
            name: tuple(each * pace for each in getattr(self, name)) for name in DURATION_FIELDS
        }
        return replace(self, **times, timeout_ns=self.timeout_ns * pace, pace=pace)  # type: ignore[arg-type]

    def for_store(self) -> WorkloadParameters:
        """Return a copy that suits lock backends other than a Holdfast cluster.

        The copy has no shared locks, no sessions created by an acquire request, and no TTL below the protocol's minimum.
        """
        low, high = (max(each, wire.TTL_MS_MIN) for each in self.ttl_ms)
        return replace(self, ttl_ms=(low, high), implicit=0.0, shared=0.0)
