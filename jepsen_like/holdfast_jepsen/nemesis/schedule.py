"""The simulator's fault kinds, and the generator that draws a run's fault schedule from its seed.

A schedule is plain data. Each fault has its own seed, so that removing one fault does not change the random choices of the others.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from holdfast_jepsen.rng import Rng
from holdfast_jepsen.units import MILLISECOND, SECOND

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping

SWARM_KINDS = (
    "kill", "kill-leader", "power", "power-all", "crash-at-step", "pause", "pause-leader",
    "pause-client", "crash-client", "isolate", "isolate-leader", "halves", "bridge", "one-way",
    "ring", "slow-links", "slow-client", "cut-client", "reset", "supersede",
    "duplicates",
    "hand-over",
    "kill-at-point", "rolling-restart", "suspend", "swizzle", "losses", "corrupt", "lost-chunks",
    "disk-full", "write-error", "sync-error", "slow-disk", "wipe", "bit-flip", "truncate",
    "skew", "strobe", "skew-client", "strobe-client", "wall-jump",
    "upgrade",
)  # fmt: skip
"""The fault kinds from which each seed picks a small subset (swarm testing)."""
KIND_VARIANTS = {
    "kill": ("kill-minority", "kill-majority", "kill-all"),
    "pause": ("pause-minority", "pause-majority", "pause-all"),
    "pause-client": ("suspend-client",),
    "kill-at-point": ("pause-at-point",),
}
"""The variants that sometimes replace a scheduled fault kind. The fault's own seed decides, so other faults are unaffected."""
VARIANT_PROBABILITY = 0.25
SUSPENSION_NS_MIN = 4 * SECOND
"""The minimum length of a machine suspension in nanoseconds, which exceeds the peers' connection timeout and most leases."""
ROLLBACK = "rollback"
"""The fault kind that restarts a node on an older copy of its disk, which `sim.nemesis.disk_losses` injects."""
DISK_LOSS_KINDS = ("wipe", "bit-flip", "truncate", ROLLBACK)
"""The fault kinds after which a node's disk is replaced. They need three or more voters, so that the others form a majority."""
MEMBERSHIP_KINDS = ("add-member", "remove-member")
"""The fault kinds that change the Raft membership, which `sim.nemesis.membership` injects."""
LIMIT_CHANGE = "change-limits"
"""The fault kind that changes the lock table's limits, which `sim.nemesis.limits` injects."""
KINDS = (
    *SWARM_KINDS,
    *(kind for kinds in KIND_VARIANTS.values() for kind in kinds),
    *MEMBERSHIP_KINDS,
    LIMIT_CHANGE,
    ROLLBACK,
)
OUTAGES = (
    "slow-leader-disk", "slow-follower-disk", "slow-disks", "hung-leader-disk", "hung-follower-disk",
    "power-leader", "cut-leader-clients",
)  # fmt: skip
MOVE = "move-members"
PROXY_KINDS = ("nginx", "haproxy")
DYING_DISKS = ("dying-leader-disk", "dying-disk", "slowing-disks")
"""The outages in which syncs slow down gradually: on the leader, on any one node, or on all. No other fault overlaps them."""
OUTAGE_KINDS = (*OUTAGES, *DYING_DISKS, MOVE, *PROXY_KINDS)
"""The kinds of `sim.nemesis.outages`, and the move of all members. Selecting one gives the run a schedule of long outages."""
STEERED_KINDS = ("divergent-logs", "figure-8", "truncated-members")
"""The fault kinds for the scripted Raft scenarios in `sim.nemesis.steering`."""
PREMATURE_CHANGE = "premature-change"
"""A further script of `sim.nemesis.steering`, which only a scenario selects."""
JOIN_DURING_WRITE = "join-during-write"
"""The script of `sim.nemesis.membership`, which only a scenario selects."""
LEADERSHIP_SCRIPTS = (
    "late-acks", "late-acks-after-election", "late-acks-in-newer-term", "lost-followers", "transfer-under-load",
    "transfer-and-return", "early-election", "re-election",
)  # fmt: skip
SLOW_DISK_SCRIPTS = (
    "slow-leader", "slow-leader-and-follower", "slow-leader-again", "equally-slow-disks", "sync-hiccup", "hung-leader",
    "overtaken-write",
)  # fmt: skip
MIXED_RELEASE_SCRIPTS = ("swapped-releases", "slower-leader", "hung-sync", "recovered-followers")
MASS_EXPIRY = "mass-expiry"
"""The fault kinds of `sim.nemesis.leadership`. They tolerate no other fault, so only scenarios select them."""

GROUPS = {
    "partition": ("isolate", "isolate-leader", "halves", "bridge", "one-way", "ring", "swizzle"),
    "slow": ("slow-links", "losses", "reset"),
    "pause": ("pause", "pause-leader", "pause-minority", "pause-majority", "pause-all"),
    "kill": ("kill", "kill-leader", "kill-minority", "kill-majority", "kill-all"),
    "power": ("power", "power-all"),
    "members": MEMBERSHIP_KINDS,
    "steered": STEERED_KINDS,
    "outages": OUTAGES,
}
"""The named groups of fault kinds that the simulator's `--nemesis` option accepts in addition to single kinds."""

ALWAYS_FIRING_KINDS = ("kill", "pause", "isolate", "power", "skew", "slow-links")
"""The fault kinds that fire in any cluster state. Every seed includes one, because a run without a fault proves nothing."""


@dataclass(frozen=True, slots=True)
class Fault:
    """One scheduled fault. `at` and `duration` are nanoseconds; `draw` seeds its remaining choices, such as the target node."""

    at: int
    kind: str
    duration: int
    draw: int

    def __str__(self) -> str:
        return f"{self.at / SECOND:7.3f} s  {self.kind}  for {self.duration / SECOND:.3f} s"


def parse_kinds(names: str) -> tuple[str, ...] | None:
    """Parse the comma-separated groups and kinds of `--nemesis` into fault kinds.

    Returns:
        The kinds; an empty tuple for an empty string, which lets each seed choose; or None for "none", which disables faults.

    Raises:
        ValueError: A name is unknown.
    """
    if names == "none":
        return None
    return expand_groups(
        names.split(",") if names else (),
        GROUPS,
        (*KINDS, *OUTAGE_KINDS, *STEERED_KINDS),
        also="none",
    )


def expand_groups(
    names: Iterable[str],
    groups: Mapping[str, tuple[str, ...]],
    kinds: Collection[str],
    *,
    also: str,
) -> tuple[str, ...]:
    """Expand names of fault groups and fault kinds into a tuple of distinct kinds.

    Raises:
        ValueError: A name is unknown. The message lists the valid groups, and `also`, one more word that the caller accepts.
    """
    chosen: list[str] = []
    for name in names:
        if name not in groups and name not in kinds:
            known = ", ".join([*groups, also])
            raise ValueError(f"there is no nemesis {name!r}; there are {known}, and each kind")
        chosen += groups.get(name, (name,))
    return tuple(dict.fromkeys(chosen))


def draw(
    rng: Rng, *, begin: int, end: int, kinds: tuple[str, ...] = (), pace: int = 1
) -> list[Fault]:
    """Draw a fault schedule between `begin` and `end`, in nanoseconds. `pace` scales all intervals and durations.

    By default the seed picks a few fault kinds and a fault rate (swarm testing). Explicit `kinds` are injected at the highest rate.
    """
    mean_gap = (300 if kinds else rng.choice((300, 800, 2000))) * MILLISECOND * pace
    is_swarm = not kinds
    if is_swarm:
        kinds = tuple(rng.sample(SWARM_KINDS, rng.between(1, 6)))
        if not set(kinds) & set(ALWAYS_FIRING_KINDS):
            kinds += (rng.choice(ALWAYS_FIRING_KINDS),)
    faults: list[Fault] = []
    for at in draw_times(rng, begin, end, mean_gap):
        longest = rng.choice((50, 400, 1500, 5000)) * MILLISECOND * pace
        faults.append(Fault(at, rng.choice(kinds), 1 + rng.below(longest), rng.bits()))
    return [_draw_variant(fault) for fault in faults] if is_swarm else faults


def draw_times(rng: Rng, at: int, end: int, mean_gap: int) -> Iterator[int]:
    """Yield random times after `at` and before `end`, which are on average `mean_gap` apart."""
    while (at := at + int(mean_gap * (0.2 + 1.6 * rng.random()))) < end:
        yield at


def _draw_variant(fault: Fault) -> Fault:
    rng = Rng(fault.draw, "wider")
    if fault.kind not in KIND_VARIANTS or not rng.chance(VARIANT_PROBABILITY):
        return fault
    return replace(fault, kind=rng.choice(KIND_VARIANTS[fault.kind]))
