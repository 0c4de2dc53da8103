"""A client's one point of admission, which bounds what the client asks of its store at a time.

A request that the store answers promptly needs a *place*, and an acquire that waits at the store needs a *seat*.
Renewals, and the opening and closing of sessions, need neither. Admission may delay a call, but never starves or refuses it:

* Overtaking is bounded: a call behind n others gets one of the next `OLDEST_EVERY` * (n + 1) places.
* Nobody has a place while it waits for a holder or a seat, so a release never waits behind a waiter.
* A queued call fails only where its request would have failed too. It has then sent nothing.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable
from typing import Final, NamedTuple

from holdfast.connection.gate import Gate
from holdfast.errors import Unreachable

FINISHING: Final = -math.inf
"""The rank of a mark, a checkpoint, a completion, a release or a cancel."""
CONTINUING: Final = -1e30
"""The rank of a read, of a holder's acquire, and of a waiter's last try."""
NEW: Final = math.inf

WAITERS_PER_KEY_MAX: Final = 8
"""The waiters for one key at the store. A few keep the key busy, and each further one slows its hand-over."""
SILENCE_FRACTION: Final = 0.8
"""The part of `timeout` without an answer after which the store counts as down, just before the requests in flight give up."""


class Capacity(NamedTuple):
    """How much one client asks of a kind of store at a time."""

    places: int
    seats: int
    detects_deadlocks: bool = True


TABLE_CAPACITY: Final = Capacity(places=256, seats=8000)
"""For the stream to a cluster, and for memory. It fills several log entries, and stays within a node's window and limits."""
HTTP_CAPACITY: Final = Capacity(places=128, seats=680)
"""For plain HTTP to a cluster, where each acquire takes one of 1,000 connections."""
REDIS_CAPACITY: Final = Capacity(places=32, seats=4000, detects_deadlocks=False)
"""It keeps the client's connections busy, and leaves one for renewals."""
SQL_CAPACITY: Final = Capacity(places=32, seats=1400, detects_deadlocks=False)
"""Each waiter costs a transaction every ten seconds, to extend its wait."""


class Line(OrderedDict[object, Gate | None]):
    """A client's waiters for one key in order of arrival. One that is held back has the gate that wakes it."""

    granted_at: float = -math.inf


class Admission:
    """The places, seats and lines of one client on one event loop. `timeout` is the client's, in seconds."""

    def __init__(self, capacity: Capacity = TABLE_CAPACITY, timeout: float = math.inf) -> None:
        self.capacity: Final = capacity
        self.timeout: Final = timeout
        self.places: Final = Gate(capacity.places)
        self.seats: Final = Gate(capacity.seats + capacity.places)
        self.kept_seats: int = 0
        """The seats that are taken for a whole wait. Those beyond `capacity.seats` are taken in turns."""
        self.lines: Final[dict[str, Line]] = {}
        self.held_back: Final[dict[object, dict[Gate, None]]] = {}
        """The gates of the waiters that are held back in a line, by their task or thread."""
        self.answered_at: float = -math.inf
        self.seats_moved_at: float = -math.inf
        self._failing_since = self._failed_at = self._sweep_at = -math.inf

    def count_front(self) -> int:
        """Return how many waiters of a line may take a seat. Three quarters of the seats are only for the first ones."""
        return WAITERS_PER_KEY_MAX if 4 * self.kept_seats < self.capacity.seats else 1

    def is_clear(self, keys: tuple[str, ...]) -> bool:
        """Return whether an acquire of `keys` would overtake no queued call. Only this method is safe from any thread."""
        if self.places.free <= 0 or not self.lines:
            return self.places.free > 0
        longest = max([len(self.lines.get(key, ())) for key in keys])
        return longest < self.count_front() and self.kept_seats < self.capacity.seats

    def note_silence(self, since: float, tried_at: float, now: float, cause: str) -> None:
        """Fail the queued requests that would have timed out, given one whose tries from `since` to `tried_at` got no answer."""
        if since > self._failed_at + self.timeout / 2:  # else it continues an earlier failure
            self._failing_since = since
        self._failed_at, silent_from = now, now - SILENCE_FRACTION * self.timeout
        if max(self._failing_since, self.answered_at) <= silent_from and now >= self._sweep_at:
            self._sweep_at = now + self.timeout / 20
            message = f"the request was not sent, as earlier ones get no answer (last: {cause})"
            self.places.fail(lambda: Unreachable(message), min(silent_from, tried_at))

    def fail_all(self, build_error: Callable[[], Exception]) -> None:
        """Fail all queued calls, because the client closes, or has no session and cannot open one."""
        for gates in ((self.places, self.seats), *self.held_back.values()):
            for gate in gates:
                gate.fail(build_error)
