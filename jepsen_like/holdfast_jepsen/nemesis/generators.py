"""Generators of the special fault schedules: membership changes, limit changes, scripted Raft scenarios and long outages."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.nemesis.schedule import (
    DYING_DISKS,
    LIMIT_CHANGE,
    MEMBERSHIP_KINDS,
    MOVE,
    OUTAGES,
    PREMATURE_CHANGE,
    PROXY_KINDS,
    STEERED_KINDS,
    Fault,
    draw,
    draw_times,
)
from holdfast_jepsen.units import MILLISECOND, SECOND

if TYPE_CHECKING:
    from holdfast_jepsen.rng import Rng
MEMBERSHIP_GAPS_MS = (300, 1000, 3000)
"""The mean intervals between membership changes, of which each run picks one. A slow change delays the next."""
LIMIT_GAPS_MS: Final = (500, 1_500, 3_000)
"""The mean intervals between changes of the lock table's limits, of which each run picks one."""
LOWERED_MS_MAX: Final = 1_500
SCRIPT_INTERVAL_NS: Final = 4 * SECOND
"""The nanoseconds between the scripted Raft scenarios of a steered run."""
ORDINARY_OUTAGE_KINDS: Final = (
    "isolate-leader",
    "isolate",
    "kill-leader",
    "pause-leader",
    "pause",
    "power",
)
"""The ordinary faults that outage runs also draw, with the duration of an outage."""
DURATION_MS: Final = (3_000, 20_000)
GAP_MS: Final = (500, 8_000)
OVERLAP_SHARE: Final = 0.15
PROXY_SHARE: Final = 0.4
MOVE_SHARE: Final = 0.2
MOVE_DURATION_NS: Final = 9 * SECOND
DYING_MS: Final = (6_000, 9_000)
DYING_GAP_NS: Final = 6_500 * MILLISECOND
"""The time after a dying disk, in which its node comes to count as healthy again."""
SCRIPT_ROUNDS: Final = 3
"""How often each script is scheduled. The rounds last longer than the fault phase."""
LEADER_FAULTS: Final = ("isolate-leader", "kill-leader", "hand-over", "one-way")
SHORT_OUTAGES_MS: Final = {
    "hung-follower-disk": 6_500,
    "hung-leader-disk": 6_500,
    "power-leader": 3_000,
    "isolate-leader": 3_000,
}
"""The duration of each outage that leaves a healthy quorum, just long enough for the availability rules to apply."""
SHORT_OUTAGE_GAP_MS: Final = (2_100, 2_500)


def draw_membership_changes(rng: Rng, *, begin: int, end: int, pace: int) -> list[Fault]:
    """Draw a schedule of member additions and removals between `begin` and `end`, in nanoseconds. `pace` scales the intervals."""
    times = draw_times(rng, begin, end, rng.choice(MEMBERSHIP_GAPS_MS) * MILLISECOND * pace)
    return [Fault(at, rng.choice(MEMBERSHIP_KINDS), 1, rng.bits()) for at in times]


def draw_limit_changes(rng: Rng, *, begin: int, end: int, pace: int) -> list[Fault]:
    """Draw a schedule of lock table limit changes between `begin` and `end`, in nanoseconds. `pace` scales all durations."""
    times = draw_times(rng, begin, end, rng.choice(LIMIT_GAPS_MS) * MILLISECOND * pace)
    longest = LOWERED_MS_MAX * MILLISECOND * pace
    return [Fault(at, LIMIT_CHANGE, rng.between(1, longest), rng.bits()) for at in times]


def draw_steered(rng: Rng, *, begin: int, end: int, pace: int) -> list[Fault]:
    """Draw a schedule that cycles in a random order through the scripted fault sequences, which steer Raft into rare states.

    A connection reset comes first, so that the run has at least one fault even if every sequence is abandoned.
    """
    kinds = rng.sample(STEERED_KINDS, len(STEERED_KINDS))
    return [Fault(begin, "reset", 1, rng.bits())] + [
        Fault(at, kinds[number % len(kinds)], 1, rng.bits())
        for number, at in enumerate(range(begin + 1, end, SCRIPT_INTERVAL_NS * pace))
    ]


def draw_scripts(
    rng: Rng, *, begin: int, end: int, pace: int, kinds: tuple[str, ...]
) -> list[Fault]:
    """Draw a schedule of scripted fault sequences that run back to back from `begin`.

    The schedule has `SCRIPT_ROUNDS` rounds. Each round runs every sequence named in `kinds` once, in a random order.
    """
    del end, pace
    order = [kind for _ in range(SCRIPT_ROUNDS) for kind in rng.sample(kinds, len(kinds))]
    return [Fault(begin + number, kind, 1, rng.bits()) for number, kind in enumerate(order)]


def draw_steered_with_membership_changes(
    rng: Rng, *, begin: int, end: int, pace: int
) -> list[Fault]:
    """Draw a schedule that runs each scripted Raft fault sequence once, then changes the membership often while leaders fail."""
    scripts = draw_scripts(rng, begin=begin, end=end, pace=pace, kinds=STEERED_KINDS)
    middle = begin + (end - begin) * 3 // 5
    changes = draw(rng, begin=middle, end=end, kinds=MEMBERSHIP_KINDS, pace=pace)
    failures = draw(rng, begin=middle, end=end, kinds=LEADER_FAULTS, pace=3 * pace)
    shortened = [replace(each, duration=each.duration // 6 + 1) for each in failures]
    last = Fault(begin + len(STEERED_KINDS), PREMATURE_CHANGE, 1, rng.bits())
    return [*scripts[: len(STEERED_KINDS)], last, *changes, *shortened]


def draw_short_outages(rng: Rng, *, begin: int, end: int, pace: int) -> list[Fault]:
    """Draw a schedule with each outage in `SHORT_OUTAGES_MS` once, in a random order, followed by slow disks until `end`."""
    faults, at = [], begin + SECOND * pace
    for kind in rng.sample(list(SHORT_OUTAGES_MS), len(SHORT_OUTAGES_MS)):
        duration = SHORT_OUTAGES_MS[kind] * MILLISECOND * pace
        faults.append(Fault(at, kind, duration, rng.bits()))
        at += duration + rng.between(*SHORT_OUTAGE_GAP_MS) * MILLISECOND * pace
    faults.append(Fault(at, "slow-disks", end - at, rng.bits()))
    return [each for each in faults if each.at < end]


def draw_outages(rng: Rng, *, begin: int, end: int, kinds: tuple[str, ...] = ()) -> list[Fault]:
    """Draw a schedule of outages that last several seconds and rarely overlap.

    If `kinds` is empty, all of `OUTAGES` are used, and the seed may add a reverse proxy or a move of the cluster's members.
    Each of the `DYING_DISKS` in `kinds` occurs once, before the other outages.
    """
    if not kinds:
        kinds = (*OUTAGES, *ORDINARY_OUTAGE_KINDS)
        if rng.chance(PROXY_SHARE):
            kinds += (rng.choice(PROXY_KINDS),)
        elif rng.chance(MOVE_SHARE / (1 - PROXY_SHARE)):
            kinds += (MOVE,)
    faults, at = [], begin + rng.below(SECOND)
    if proxies := [kind for kind in kinds if kind in PROXY_KINDS]:
        faults.append(Fault(begin, rng.choice(proxies), end - begin, 0))
    if MOVE in kinds:
        faults.append(Fault(at, MOVE, MOVE_DURATION_NS, rng.bits()))
        at += MOVE_DURATION_NS
    for kind in kinds:
        if kind in DYING_DISKS and at < end:
            faults.append(Fault(at, kind, rng.between(*DYING_MS) * MILLISECOND, rng.bits()))
            at += faults[-1].duration + DYING_GAP_NS
    repeated = [kind for kind in kinds if kind not in (*PROXY_KINDS, *DYING_DISKS, MOVE)]
    while repeated and at < end:
        duration = rng.between(*DURATION_MS) * MILLISECOND
        faults.append(Fault(at, rng.choice(repeated), duration, rng.bits()))
        overlaps = rng.chance(OVERLAP_SHARE)
        at += rng.below(duration) if overlaps else duration + rng.between(*GAP_MS) * MILLISECOND
    return faults
