"""A client's one point of admission, which bounds what the client asks of its store at a time.

A request that the store answers promptly needs a *place*, and an acquire that waits at the store needs a *seat*.
Renewals, and the opening and closing of sessions, need neither. Admission may delay a call, but never starves or refuses it:

* Overtaking is bounded: a call behind n others gets one of the next `OLDEST_EVERY` * (n + 1) places.
* Nobody has a place while it waits for a holder, a seat or a crowded key, so a release never waits behind a waiter.
  A request that backs off from an overloaded or silent node keeps its place, which is that node's relief.
* A queued call fails only where its request would have failed too. It has then sent nothing, unless it queues for a retry.
"""

import math
from collections import OrderedDict
from collections.abc import Callable
from itertools import islice
from typing import Final, NamedTuple

from holdfast.connection.gate import Gate
from holdfast.connection.transport import Response
from holdfast.errors import Unreachable

FINISHING: Final = -math.inf  # the rank of a mark, checkpoint, completion, release or cancel
CONTINUING: Final = -1e30  # the rank of a read, of a holder's acquire, and of a waiter's next try
NEW: Final = math.inf  # the rank of an acquire under no lock

WAITERS_PER_KEY_MAX: Final = 8
"""The waiters for one key at the store. A few keep the key busy, and each further one slows its hand-over."""
CROWDED_KEY_PERMITS: Final = 16
"""The requests that may repeat the refusal of a crowded key at a time (`crowded_keys.py`)."""
SILENCE_FRACTION: Final = 0.8
"""The part of `timeout` without an answer after which the store counts as down, just before the requests in flight give up."""


class Capacity(NamedTuple):
    """How much one client asks of a kind of store at a time."""

    places: int
    seats: int
    holders: int = 32
    detects_deadlocks: bool = True


TABLE_CAPACITY: Final = Capacity(256, 6000, 4000)  # within a node's window for one stream
HTTP_CAPACITY: Final = Capacity(128, 400, 200)  # each acquire takes one of 1,000 connections
REDIS_CAPACITY: Final = Capacity(32, 3000, 32, False)  # leaves a connection for renewals
SQL_CAPACITY: Final = Capacity(32, 1200, 32, False)  # a waiter costs a transaction every 10 s


class Line(OrderedDict[object, Gate | None]):
    """A client's waiters for one key in order of arrival. One that is held back has the gate that wakes it."""

    granted_at: float = -math.inf
    refusal: tuple[float, object, Response | None] = (-math.inf, None, None)


class LongTurns:
    """The waiters that want a long turn, in order of arrival. Only the first `limit` may have one, so other turns stay short."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._waiters: OrderedDict[object, None] = OrderedDict()

    def __len__(self) -> int:
        return len(self._waiters)

    def request(self, waiter: object) -> bool:
        """Queue `waiter` unless it is queued already, and return whether it may have a long turn now."""
        self._waiters.setdefault(waiter)
        return waiter in islice(self._waiters, self._limit)

    def leave(self, waiter: object) -> None:
        """Remove `waiter` if it is queued, because it has had its long turn or needs none."""
        self._waiters.pop(waiter, None)


class Admission:
    """The places, seats and lines of one client on one event loop. `timeout` is the client's, in seconds."""

    def __init__(self, capacity: Capacity = TABLE_CAPACITY, timeout: float = math.inf) -> None:
        self.capacity: Final = capacity
        self.timeout: Final = timeout
        self.front: int = WAITERS_PER_KEY_MAX
        self.places: Final = Gate(capacity.places)
        self.seats: Final = Gate(capacity.seats)  # only for the first waiter of a line
        self.next_seats: Final = Gate(math.ceil(capacity.seats / 4))
        self.holder_seats: Final = Gate(capacity.holders)
        self.turns: Final = Gate(max(capacity.places, 2))
        self.long_turns: Final = LongTurns(self.turns.free // 2)
        self.crowded_key_permits: Final = Gate(CROWDED_KEY_PERMITS)
        self.lines: Final[dict[str, Line]] = {}
        self.held_back: Final[dict[object, dict[Gate, None]]] = {}  # by caller, or `holder_seats`
        self.seated: int = 0
        self.answered_at: float = -math.inf
        self.turns_moved_at: float = -math.inf
        self._failing_since = self._failed_at = self._sweep_at = -math.inf

    def is_clear(self, keys: tuple[str, ...]) -> bool:
        """Return whether an acquire of `keys` would overtake no queued call. Only this method is safe from any thread."""
        ahead = max([len(self.lines.get(key, ())) for key in keys]) if self.lines else 0
        seats = self.next_seats if ahead else self.seats
        return self.places.free > 0 and seats.free > 0 and ahead < self.front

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
        shared_gates = (self.places, self.turns, self.crowded_key_permits)
        for gates in (shared_gates, *self.held_back.values()):
            for gate in gates:
                gate.fail(build_error)
