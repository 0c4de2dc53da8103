"""Which faults a live run makes, and when: drawn from its seed, as data.

Rule: as `nemesis.schedule`, of which it uses the faults; only names and pace are of real processes, which take a second
to start. It
knows nothing of how a fault is made.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast_jepsen.nemesis.schedule import Fault, resolve
from holdfast_jepsen.units import MILLISECOND, SECOND

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from holdfast_jepsen.rng import Rng

DISK_OUTAGES: Final = ("slow-leader-disk", "slow-disks", "hung-leader-disk", "hung-follower-disk")
OUTAGES: Final = (*DISK_OUTAGES, "silent-leader", "silent-address")
"""The faults of `live.nemesis.outages`, which come before all others."""
OUTAGE_SECONDS_MAX: Final = 12.0
"""Longer than the default lease."""
GROUPS: Final = {
    "kill": ("kill", "kill-leader", "kill-minority", "kill-majority", "kill-all"),
    "restart": ("rolling-restart",),
    "pause": ("pause", "pause-leader", "pause-minority", "pause-majority", "pause-all"),
    "partition": ("isolate", "isolate-leader", "halves", "bridge", "one-way", "ring", "swizzle"),
    "clients": ("pause-client", "crash-client", "cut-clients"),
    "slow": ("slow-links",),
    "loss": ("loss",),
    "clock": ("clock",),
    "disk": ("disk-full",),
    "power": ("power", "power-all"),
    "wipe": ("wipe",),
    "hand-over": ("hand-over",),
    "outages": OUTAGES,
}
"""What `--nemesis` takes, beside the kinds themselves."""
KINDS: Final = tuple(kind for kinds in GROUPS.values() for kind in kinds)
ONCE: Final = ("wipe",)
"""Of a run: with a second lost disk, what a majority had can be gone for good (faults/machines.py)."""
GAP_MS: Final = (300, 2_500)
"""From the end of a fault to the next: long enough now and then for the cluster to recover wholly."""
LENGTH_MS: Final = ((100, 700), (700, 2_000), (2_000, 5_000))
"""Shorter than an election, about as long, longer than most leases: each as often."""
OVERLAP: Final = 0.25
"""How often the next fault begins before the last one has ended."""


def kinds_of(
    names: Iterable[str], groups: Mapping[str, tuple[str, ...]] = GROUPS
) -> tuple[str, ...]:
    """Groups and kinds, as the command line names them. Raises ValueError that names the unknown one."""
    kinds = tuple(kind for group in groups.values() for kind in group)
    chosen = [kind for name in names for kind in (kinds if name == "all" else (name,))]
    return resolve(chosen, groups, kinds, also="all")


def draw(rng: Rng, *, begin: int, end: int, kinds: tuple[str, ...]) -> list[Fault]:
    """Every kind once before any comes again (`ONCE`: none does), in an order of the seed; in nanoseconds since the run began."""
    plan: list[Fault] = []
    left: list[str] = []
    at = begin
    while kinds:
        left = left or rng.sample(kinds, len(kinds))
        duration = rng.between(*rng.choice(LENGTH_MS)) * MILLISECOND
        if at + duration > end:
            break
        kind = left.pop()
        plan.append(Fault(at, kind, duration, rng.bits()))
        if kind in ONCE:
            kinds = tuple(each for each in kinds if each != kind)
        after = 0.4 * duration if rng.chance(OVERLAP) else duration
        at += int(after) + rng.between(*GAP_MS) * MILLISECOND
    return plan


def draw_outages(rng: Rng, *, seconds: float, kinds: tuple[str, ...]) -> list[Fault]:
    """Return each outage among `kinds` once, in a random order, lasting `seconds` up to `OUTAGE_SECONDS_MAX`."""
    chosen = [kind for kind in kinds if kind in OUTAGES]
    duration = int(min(seconds, OUTAGE_SECONDS_MAX) * SECOND)
    return [
        Fault(number * duration, kind, duration, rng.bits())
        for number, kind in enumerate(rng.sample(chosen, len(chosen)))
    ]
