"""Clock-based fencing tokens, which keep increasing after a store loses data.

Invariant: a fence is one more than the previous one, and never below the store's own clock. A counter that starts at 1 again
does harm:

    time 0  a worker holds a lock with fence 41, and the store loses its data
    time 1  the next worker gets the same lock with fence 1: the resource refuses it, and still accepts the writes of the first one

After such a loss, only the clock has certainly increased. The store already relies on it to expire leases (`clock=wall` in
`capabilities.py`). Fences can fall only if data was lost AND the clock was set back; `fence_floor` in the address is for that
case. A counter of an earlier version, which began at 1, continues by one until a floor raises it, because columns with such
fences may be small. A PostgreSQL sequence cannot follow the clock at each grant, so it catches up when its server restarts or
may have lost data (`sql/calls/loss_checks.py`).
"""

from __future__ import annotations

from typing import Final

FENCES_PER_MS: Final = 10
"""The number of fencing tokens per millisecond of the store's clock.

A store outruns its clock only above a sustained 10,000 grants per second. A finer unit would not fit: the JSON of older Redis
servers keeps 14 digits, which this unit needs until the year 2286.
"""


def fence_from_clock(wall_ms: int) -> int:
    """Return the first fencing token of an empty store, given its clock in Unix milliseconds."""
    return wall_ms * FENCES_PER_MS


FOLLOWS_CLOCK_FROM: Final = fence_from_clock(1_577_836_800_000)
"""The token (the clock value of 2020) from which a counter follows the clock. A lower counter is stored data of 0.1.0."""


def next_fence(last: int, wall_ms: int, floor: int = 0) -> int:
    """Return the next fencing token above both `last` (0 for an empty store) and `floor`."""
    follows_clock = last == 0 or last >= FOLLOWS_CLOCK_FROM
    return max(last + 1, floor + 1, fence_from_clock(wall_ms) if follows_clock else 0)
