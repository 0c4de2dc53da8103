"""Fault schedules for live runs, generated from a seed.

They use the `Fault` type of `nemesis.schedule`, with fault kinds and durations that suit real processes, which take about a second
to start. This module does not inject faults.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast_jepsen.nemesis.schedule import Fault, expand_groups
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.units import MILLISECOND, SECOND

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

DROP_TABLES: Final = "drop-tables"
UNREAD_LOGS: Final = "unread-logs"
DISK_OUTAGES: Final = ("slow-leader-disk", "slow-disks", "hung-leader-disk", "hung-follower-disk")
OUTAGES: Final = (*DISK_OUTAGES, "silent-leader", "silent-address", UNREAD_LOGS)
"""The fault kinds that `live.nemesis.outages` injects before all other faults of a live run."""
OUTAGE_SECONDS_MAX: Final = 12.0
"""The longest duration of an outage in a live run, chosen to exceed the default lease."""
DAMAGE: Final = (
    "flip-follower",
    "flip-leader",
    "flip-stopped",
    "flip-journal",
    "flip-leader-in-join",
    "flip-follower-in-join",
)
"""The fault kinds that `live.nemesis.damage` injects after the outages. Each lasts until the cluster has healed."""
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
    "damage": DAMAGE,
}
"""The named groups of fault kinds that `live --nemesis` accepts in addition to single kinds."""
ONCE_PER_RUN_KINDS: Final = ("wipe",)
"""The fault kinds that occur at most once in a run. A second lost disk could destroy data that a majority had stored."""
GAP_MS: Final = (300, 2_500)
"""The range of the pause between two faults. The longer pauses let the cluster recover fully."""
DURATION_RANGES_MS: Final = ((100, 700), (700, 2_000), (2_000, 5_000))
"""Three equally likely ranges of fault durations: shorter than an election, about as long, and longer than most leases."""
OVERLAP_PROBABILITY: Final = 0.25
"""The probability that the gap to the next fault is counted from within the current one, so that the two can overlap."""


def parse_kinds(
    names: Iterable[str], groups: Mapping[str, tuple[str, ...]] = GROUPS
) -> tuple[str, ...]:
    """Expand the group and kind names of `live --nemesis` into fault kinds.

    Raises:
        ValueError: A name is unknown.
    """
    kinds = tuple(kind for group in groups.values() for kind in group)
    chosen = [kind for name in names for kind in (kinds if name == "all" else (name,))]
    return expand_groups(chosen, groups, kinds, also="all")


def draw(rng: Rng, *, begin: int, end: int, kinds: tuple[str, ...]) -> list[Fault]:
    """Draw a live fault schedule between `begin` and `end`, in nanoseconds since the start of the run.

    Every kind occurs once, in random order, before any repeats. Those in `ONCE_PER_RUN_KINDS` never repeat.
    """
    faults: list[Fault] = []
    left: list[str] = []
    at = begin
    while kinds:
        left = left or rng.sample(kinds, len(kinds))
        duration = rng.between(*rng.choice(DURATION_RANGES_MS)) * MILLISECOND
        if at + duration > end:
            break
        kind = left.pop()
        faults.append(Fault(at, kind, duration, rng.bits()))
        if kind in ONCE_PER_RUN_KINDS:
            kinds = tuple(each for each in kinds if each != kind)
        after = 0.4 * duration if rng.chance(OVERLAP_PROBABILITY) else duration
        at += int(after) + rng.between(*GAP_MS) * MILLISECOND
    return faults


def draw_consecutive(seed: int, *, seconds: float, kinds: tuple[str, ...]) -> list[Fault]:
    """Draw each outage among `kinds` once, in a random order, and then each kind of damage.

    The faults have no start time, because each begins when the previous one has ended. An outage lasts `seconds`, but at most
    `OUTAGE_SECONDS_MAX`. Damage has no duration, because it lasts until the cluster has recovered from it.
    """
    faults = []
    durations = {"outages": int(min(seconds, OUTAGE_SECONDS_MAX) * SECOND), "damage": 0}
    for group, duration in durations.items():
        rng, chosen = Rng(seed, group), [kind for kind in kinds if kind in GROUPS[group]]
        faults += [Fault(0, kind, duration, rng.bits()) for kind in rng.sample(chosen, len(chosen))]
    return faults
