"""Format levels: what a log may contain, and what its replicas do with it. The state has one level, which only rises.

Rule: code that decides or writes something in another way than at an earlier level checks the level of the STATE, never the
version of the program. So an old and a new version that apply one log at one level are in the same state, byte by byte, also in
their snapshots; and a version that does not know a level never reads data of that level.

    level  since  what it brings
    1      0.1    entries of version 1, snapshots of version 2
    2      0.1    entries say at which level they were written; the state and its snapshots (version 3) know their level
    3      0.1    a refusal names a hundred holders, or steps of a circle, at the most; a force-release can be confined to prefixes;
                  a lease can be set anew, and a hold be replaced (the Redis port)
    4      0.1    the log says who belongs to the cluster, and may change it (raft/membership/reconfiguration.py)
    5      0.1    attempts (`once`); releases with an outcome; completing some keys of a hold; resolving a key as done

An entry of a higher level raises the state to it, before anything else in the entry. The leader's node decides when to write such
an entry (`peer_levels.py`); see docs/operations/upgrading.md.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from holdfast.table.operations import (
    Acquire,
    CompleteKeys,
    ForceReleaseWithin,
    ReleaseWithOutcome,
    ReplaceHold,
    ResolveDone,
    SetLease,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from holdfast.table.operations import Operation

LOWEST: Final = 1
"""Of a log with which this version can continue."""

HIGHEST: Final = 5
"""That this version knows."""

LEVEL_MAX: Final = 100
"""No release brings a hundred; a larger number is not a level."""

BOUNDED_REFUSALS: Final = 3
"""From this level on a refusal is of a bounded size, however many hold the key."""

MEMBERS_CHANGE: Final = 4
"""From this level on the log may hold entries that name the members, and snapshots say who they are."""

ATTEMPTS: Final = 5
"""From this level on there are attempts and failed holds, and a cancelled grant leaves its keys as it found them."""

NEEDED: Final[Mapping[type[Operation], int]] = {
    ForceReleaseWithin: 3,
    SetLease: 3,
    ReplaceHold: 3,
    ReleaseWithOutcome: ATTEMPTS,
    CompleteKeys: ATTEMPTS,
    ResolveDone: ATTEMPTS,
}
"""The level below which an operation is refused, of each that is younger than level 1: an older version would not know it."""


@dataclass(frozen=True, slots=True)
class Levels:
    """From the lowest to the highest that a version knows, both included. `held`: the configuration keeps the highest down."""

    lowest: int = LOWEST
    highest: int = HIGHEST
    held: bool = False

    def why_not(self, level: int) -> str | None:
        """A sentence for the operator if a log of this level is beyond this version; None: it is not."""
        if self.lowest <= level <= self.highest:
            return None
        if level > self.highest and self.held:
            return (
                f"is of format level {level}, and format_level_max holds this node at {self.highest}; the cluster has been raised, "
                "and a level never falls: remove format_level_max"
            )
        if level > self.highest:
            return (
                f"is of format level {level}, and this version of holdfast knows levels up to {self.highest}; "
                "start the newer version that wrote it"
            )
        return (
            f"is of format level {level}, and this version of holdfast knows levels from {self.lowest} on; "
            "upgrade one version after the other, and let each take a snapshot"
        )


KNOWN: Final = Levels()


def needed(operation: Operation) -> int:
    """The level from which on an operation is known."""
    if type(operation) is Acquire and operation.terms.attempt is not None:
        return ATTEMPTS
    return NEEDED.get(type(operation), LOWEST)
