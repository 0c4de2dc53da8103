"""The pause in which a SQL or Redis store grants nothing, because it may have lost writes.

    time 0   a worker is granted a lock; then a replica without this grant becomes the primary
    time 1   the first client to reach it notices the new server, and stores a pause
    time 3   the worker's renewal finds its hold missing, and puts it back (`reclaiming.py`)
    time 11  the pause ends, and the next caller finds the key held

The pause counts from the detection, because the time at which clients could first reach the server is unknown. It lasts as long as
the longest lease that the store or the detecting client knows, within the bounds below. A caller's `wait` gets the time of
the pause back, up to one `timeout`.

Invariants:
* One loss starts one pause. The pause has a token that is above the lost ones, so their holds start no further one.
* A client whose holds go missing again and again cannot keep the store paused. It only loses these holds.

`redis/pauses.py` has the Lua form of these rules.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import msgspec

from holdfast.stores.base import Refusal
from holdfast.wire import MS_PER_SECOND, Code

PAUSE_MS_MIN: Final = 10_000
"""The shortest pause. It covers three renewals of every client, whatever its TTL (`sessions/lease.py`)."""
PAUSE_MS_MAX: Final = 60_000
"""The longest pause. A lease can last a day, and must not stop all keys for that long."""
SAME_OWNER_MS: Final = 600_000
"""The time after a pause in which the client whose missing hold has started it cannot start another."""
RETRY_AFTER_MS_MAX: Final = 500

MISSING_HOLD_REASON: Final = "the store lacked a lock that it had granted"


class MissingHold(NamedTuple):
    """The evidence of a loss that the client `owner` has: the store lacks its hold `token`, which nobody has ended."""

    token: int
    owner: str | None


class Pause(msgspec.Struct, frozen=True, omit_defaults=True):
    """The latest pause of a store. This is stored data.

    Attributes:
        ends_ms: The end of the pause, by the store's clock.
        reason: The sign of the loss, for people.
        token: A token that was drawn at the start. It is 0 while a new Redis only waits for evidence of a loss.
        late_token: The store's last token at the start, if keys may have been granted between the loss and the pause, or else 0.
        owner: The client whose missing hold has started the pause, if one did.
    """

    ends_ms: int
    reason: str
    token: int
    late_token: int = 0
    owner: str | None = None

    def measure_left_ms(self, now_ms: int) -> int:
        """Return the time until the pause ends, or 0 if it is over. A clock that is set far back does not bring it back."""
        left_ms = self.ends_ms - now_ms
        return left_ms if 0 < left_ms <= PAUSE_MS_MAX else 0

    def follows(self, token: int) -> bool:
        """Return whether the hold `token` was certainly granted before the loss."""
        return self.late_token < token < self.token

    def covers(self, missing: MissingHold, now_ms: int) -> bool:
        """Return whether `missing` starts no further pause."""
        is_same_owner = self.owner is not None and self.owner == missing.owner
        return (
            missing.token <= self.token
            or self.measure_left_ms(now_ms) > 0
            or (is_same_owner and now_ms < self.ends_ms + SAME_OWNER_MS)
        )


class RunningPause(msgspec.Struct, frozen=True):
    """A pause that lasts for another `left_ms`. The status of a store has this as its field `pause`."""

    left_ms: int
    reason: str
    token: int

    def describe(self) -> str:
        """Return the clause that explains the pause, after the store's name."""
        return (
            f"grants no lock for another {self.left_ms / MS_PER_SECOND:.1f} s, in which live holders put back the locks that it "
            f"may have lost ({self.reason})"
        )


class Paused(Refusal):
    """An acquire was refused because of `pause`. The client repeats it for as long as its caller waits."""

    def __init__(self, pause: RunningPause, remedy: str = "") -> None:
        retry_after_ms = min(pause.left_ms, RETRY_AFTER_MS_MAX)
        detail = f"the store {pause.describe()}{remedy}"
        super().__init__(Code.OVERLOADED, detail, retry_after_ms=retry_after_ms, paused=True)
        self.pause = pause


def choose_length_ms(longest_lease_ms: int) -> int:
    """Return the length of a pause that starts now."""
    return min(max(longest_lease_ms, PAUSE_MS_MIN), PAUSE_MS_MAX)
