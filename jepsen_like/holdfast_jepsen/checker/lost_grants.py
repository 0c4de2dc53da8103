"""What a SQL or Redis store promises to the holders of its locks when it loses its latest writes.

    time 0  the primary grants a key, and its replica does not get that grant
    time 1  the replica takes over, and pauses its grants
    time 2  the holder renews its lease, and so puts its hold back
    time 3  the pause ends. The key is held, so a newcomer waits until the holder has released it

A worker that stays connected relies on its lock until it leaves its block, because blocking code cannot be stopped. A worker
that is frozen or killed may lose its lock, and relies on it only for as long as its grant says that it may.

All times are seconds of one clock that the processes of a run share.
"""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Literal

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

type Kind = Literal["lock", "reader", "permit", "once", "payment"]

HANDLERS: Final[tuple[Kind, ...]] = ("once", "payment")
PERMITS: Final = 2
"""The limit of every semaphore."""


@dataclass(frozen=True, slots=True)
class Hold:
    """The time that a caller has spent in a lock's block or in a handler.

    Attributes:
        fences: The fencing token of each key. A permit has none.
        trusted_until: The last time at which the grant did not report a loss.
        is_lost: Whether the grant has reported a loss.
    """

    fences: Mapping[str, int]
    begun: float
    ended: float = math.inf
    trusted_until: float = math.inf
    is_lost: bool = False


@dataclass(frozen=True, slots=True)
class Call:
    """One `with` block of a lock, or one call of a handler.

    Attributes:
        hold: None if the block or the handler did not run.
        answered: When the call returned or raised, or None if it has not.
        error: The exception that it raised, as text.
    """

    worker: str
    kind: Kind
    keys: Sequence[str]
    asked: float
    hold: Hold | None = None
    answered: float | None = None
    error: str = ""

    @property
    def has_succeeded(self) -> bool:
        """Return whether the call has returned. A duplicate of a handler's call does so without a hold."""
        return self.answered is not None and not self.error


@dataclass(frozen=True, slots=True)
class Observations:
    """What happened in a run.

    Attributes:
        failovers: The times at which a server that lacked writes began to serve.
        disturbed: The workers that were frozen or killed.
        released: The time at which the last holders were told to leave their blocks.
    """

    calls: Sequence[Call]
    failovers: Sequence[float]
    disturbed: frozenset[str]
    released: float


@dataclass(frozen=True, slots=True)
class _Reliance:
    """The time in which a worker relied on its hold of one key."""

    worker: str
    kind: Kind
    fence: int | None
    begun: float
    ended: float

    def __str__(self) -> str:
        return f"{self.worker} ({self.kind}, fence {self.fence}, {self.begun:.2f} s to {self.ended:.2f} s)"


def find_violations(seen: Observations) -> list[str]:
    """Return a message for each broken promise."""
    violations = [*find_lost_locks(seen), *find_hanging_holders(seen), *find_stuck_keys(seen)]
    violations += find_conflicting_holds(seen)
    for key, reliances in _list_reliances_by_key(seen).items():
        violations += _find_repeated_handlers(key, reliances, seen)
    return violations


def find_conflicting_holds(seen: Observations) -> Iterator[str]:
    """Report the holds of a key that overlap, and those whose fence does not rise."""
    for key, reliances in _list_reliances_by_key(seen).items():
        yield from _find_overlaps(key, reliances)
        yield from _find_falling_fences(key, reliances)


def _list_reliances_by_key(seen: Observations) -> dict[str, list[_Reliance]]:
    """Return the reliances on each key, in the order of their beginnings."""
    by_key: defaultdict[str, list[_Reliance]] = defaultdict(list)
    for call in seen.calls:
        if (hold := call.hold) is None:
            continue
        ended = hold.trusted_until if call.worker in seen.disturbed else hold.ended
        for key in call.keys:
            reliance = _Reliance(call.worker, call.kind, hold.fences.get(key), hold.begun, ended)
            by_key[key].append(reliance)
    return {key: sorted(each, key=lambda it: it.begun) for key, each in by_key.items()}


def _find_overlaps(key: str, reliances: Sequence[_Reliance]) -> Iterator[str]:
    present: list[_Reliance] = []
    for new in reliances:
        present = [each for each in present if each.ended > new.begun] + [new]
        kinds = {each.kind for each in present}
        limit = math.inf if kinds == {"reader"} else PERMITS if kinds == {"permit"} else 1
        if len(present) > limit:
            yield f"overlap: {key} was held at once by {' and '.join(map(str, present))}"


def _find_falling_fences(key: str, reliances: Sequence[_Reliance]) -> Iterator[str]:
    """Report each fence that does not exceed the highest one before it. Only readers may share a fence."""
    highest, owner = -1, None
    for new in reliances:
        if new.fence is None:
            continue
        is_shared = owner is not None and owner.kind == new.kind == "reader"
        if new.fence > highest:
            highest, owner = new.fence, new
        elif new.fence < highest or not is_shared:
            yield f"falling fence: {key} went to {new} after {owner}"


def _find_repeated_handlers(
    key: str, reliances: Sequence[_Reliance], seen: Observations
) -> Iterator[str]:
    """Report a handler that began again although its result must have been stored. A later failover may lose that result."""
    last_failover = max(seen.failovers)
    for first in reliances:
        if first.kind in HANDLERS and first.worker not in seen.disturbed:
            again = [each for each in reliances if last_failover < first.ended <= each.begun]
            yield from (f"repeated handler: {key} ran in {each} after {first}" for each in again)


def find_lost_locks(seen: Observations) -> Iterator[str]:
    """Report the holds of connected workers whose grant has reported a loss, or whose call has raised."""
    for call in seen.calls:
        if call.hold is None or call.worker in seen.disturbed:
            continue
        if call.hold.is_lost or call.error:
            yield (
                f"lost lock: {call.worker} stayed connected, but lost {', '.join(call.keys)}, "
                f"which it held from {call.hold.begun:.2f} s: {call.error or 'the grant says so'}"
            )


def find_hanging_holders(seen: Observations) -> Iterator[str]:
    """Report the calls that entered their block before the last holders were told to leave, and that have not ended."""
    for call in seen.calls:
        has_entered = call.hold is not None and call.hold.begun < seen.released
        if has_entered and call.answered is None and call.worker not in seen.disturbed:
            yield f"hanging holder: the call of {call.worker} for {', '.join(call.keys)} has not ended"


def find_stuck_keys(seen: Observations) -> Iterator[str]:
    """Report each key for which no call succeeded after all holders had left, unless its outcome may rightly be in doubt."""
    served = [each for each in seen.calls if each.asked > seen.released and each.has_succeeded]
    in_doubt = [each for each in seen.calls if _may_leave_doubt(each, seen)]
    settled = {key for each in (*served, *in_doubt) for key in each.keys}
    for key in sorted({key for each in seen.calls for key in each.keys} - settled):
        errors = [each.error for each in seen.calls if key in each.keys and each.error]
        last = errors[-1] if errors else "none"
        yield f"stuck key: no call for {key} succeeded after the holders had left; the last error: {last}"


def _may_leave_doubt(call: Call, seen: Observations) -> bool:
    """Return whether the handler of `call` may lack a result, because its worker was frozen or killed, or a failover followed."""
    may_lack_result = call.hold is not None and call.hold.ended < max(seen.failovers)
    return call.kind in HANDLERS and (call.worker in seen.disturbed or may_lack_result)
