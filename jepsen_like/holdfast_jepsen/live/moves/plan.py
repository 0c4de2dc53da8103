"""Draws from a seed what a run does: how its command is interrupted, and when its workers are killed."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal

from holdfast_jepsen.rng import Rng

type Point = Literal["reserved", "leaving", "receiving", "copying", "left"]

STORES: Final = ("sqlite", "postgresql", "mysql", "mariadb", "cluster")
POINTS: Final[tuple[Point, ...]] = ("reserved", "leaving", "receiving", "copying", "left")
"""The stages of a move in their order. At `copying`, the target has a certain one of the old records."""
CUSTOMERS: Final = tuple(f"customers/{number}" for number in range(4))
PAYMENT_ACTION: Final = "collect"
ONCE_ACTION: Final = "charge"
"""The last part of the keys of the handler without a lookup."""
TTL_SECONDS: Final = 4.0
"""The lease of the workers. It is short, because the drain waits for the lease of a worker that was killed."""
OLD_RECORDS: Final = 3_000
"""The number of records from before the run. They make the copy take several requests."""


@dataclass(frozen=True, slots=True)
class Interruption:
    """What happens to one run of the command when the stores show `point`.

    Attributes:
        freezes: Whether the command is frozen instead of killed. It resumes when the next command has ended.
        calls_off: Whether the next command is `holdfast unseal` instead of a second `holdfast move`.
    """

    point: Point
    freezes: bool = False
    calls_off: bool = False

    def __str__(self) -> str:
        follows = " and called off" if self.calls_off else ""
        return f"{'frozen' if self.freezes else 'killed'} at {self.point}{follows}"


@dataclass(frozen=True, slots=True)
class Plan:
    """The choices of one run.

    Attributes:
        copied_records: The number of old records that the target has at least at the point `copying`.
        slow_seconds: How long the slow charge goes on after the seal.
        kills_at_seal: Whether the source's victim dies after the seal, instead of before the command starts.
        kills_after_move: Whether the target has a victim too.
        is_control: Whether an export and an import replace the command. No worker is killed then.
    """

    source: str
    target: str
    seed: int
    interruptions: tuple[Interruption, ...]
    copied_records: int
    slow_seconds: float
    kills_at_seal: bool
    kills_after_move: bool
    is_control: bool = False

    def __str__(self) -> str:
        how = "without a seal" if self.is_control else ", ".join(map(str, self.interruptions))
        return f"{self.source} to {self.target} seed {self.seed} ({how})"


def draw_plan(source: str, target: str, seed: int) -> Plan:
    """Return the plan of a seed. A move may be called off first, and the last interruption of the next one may be a freeze."""
    rng = Rng(seed, f"plan/{source}/{target}")
    interruptions = []
    if rng.chance(0.4):
        interruptions.append(Interruption(rng.choice(POINTS[1:]), rng.chance(0.5), calls_off=True))
    *earlier, last = sorted(rng.sample(POINTS, rng.between(1, 3)), key=POINTS.index)
    interruptions += [*map(Interruption, earlier), Interruption(last, freezes=rng.chance(0.4))]
    return Plan(
        source,
        target,
        seed,
        tuple(interruptions),
        copied_records=rng.between(1, OLD_RECORDS),
        slow_seconds=rng.choice((0.5, TTL_SECONDS + 1)),
        kills_at_seal=rng.chance(0.5),
        kills_after_move=rng.chance(0.5),
    )
