"""A client's one point of admission, which bounds what the client asks of its store at a time.

* A request that the store answers promptly needs a *place*. Requests that finish started work get places before all others.
  Renewals, and the opening and closing of sessions, need none.
* An acquire that waits at the store needs no place, but a *seat* in a waiting room. Before that it passes the *line* of each of its
  keys, which lets only a few waiters talk to the store. `locking/turn.py` leads an acquire through these steps.
* No queue refuses a call for its length, because each entry is a suspended caller. A queued call fails only if the store has
  stopped answering or the client closes. It has then sent nothing.

Everything here runs on the client's event loop, except `Admission.is_clear`.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from holdfast.connection.gate import Gate
from holdfast.connection.hedging import HEDGED_TRY_SECONDS
from holdfast.errors import ClientClosed, Unreachable

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

FINISHING: Final = -math.inf
"""The rank of a mark, a checkpoint, a completion, a release or a cancel."""
CONTINUING: Final = -1e30
"""The rank of an acquire whose caller holds a lock, or that has been admitted before."""
READING: Final = 1e30
"""The rank of a read or an operator's command. Acquires of the child tasks of holders rank between this and `CONTINUING`."""
NEW: Final = math.inf
"""The rank of any other acquire."""

WAITERS_PER_KEY_MAX: Final = 8
"""The waiters for one key that talk to the store. A few keep the key busy, and each further one slows its hand-over."""

SILENCE_FRACTION: Final = 0.8
"""The part of `timeout` without an answer after which the store counts as down, just before the requests in flight give up."""
QUEUED_FRACTION: Final = 0.5
"""The part of `timeout` that a call spends in a queue before it may fail because the store is down."""
SWEEP_FRACTION: Final = 0.05
"""The part of `timeout` between two searches for such calls, each of which visits all queues."""


@dataclass(frozen=True, slots=True)
class Capacity:
    """How much one client asks of a kind of store at a time.

    Attributes:
        places: The requests in flight that do not wait for a holder.
        seats: The acquires that wait at the store, for each of the two waiting rooms.
        holders_per_key: The waiters for one key that hold another lock. A store that detects deadlocks must see them all.
    """

    places: int
    seats: int
    holders_per_key: int = WAITERS_PER_KEY_MAX


TABLE_CAPACITY: Final = Capacity(places=256, seats=4096, holders_per_key=2048)
"""For the stream to a cluster, and for memory. It fills several log entries, and stays within a node's window and limits."""
HTTP_CAPACITY: Final = Capacity(places=128, seats=400, holders_per_key=200)
"""For plain HTTP to a cluster, where each acquire takes one of 1,000 connections."""
STORE_CAPACITY: Final = Capacity(places=32, seats=256)
"""For SQL and Redis. It keeps the client's threads or connections busy, and leaves a Redis connection for renewals."""


class KeyLine(Gate):
    """The waiters of one client for one key. Those that have a place in the line may talk to the store."""

    __slots__ = ("busy_at", "moved_at")

    def __init__(self, places: int) -> None:
        super().__init__(places)
        self.busy_at: float = -math.inf
        """The last time at which the store showed that the key was not free."""
        self.moved_at: float = -math.inf
        """The last time at which this queue advanced: one of its waiters was granted the key, or was let through to the store."""


class WaitingRoom:
    """Limits the acquires that wait at the store: in all (`seats`), and for each key (`lines`)."""

    def __init__(self, capacity: Capacity, per_key: int) -> None:
        self.seats: Final = Gate(capacity.seats)
        self.lines: Final[dict[str, KeyLine]] = {}
        """The lines that have been full since they were last empty."""
        self.short_lines: Final[dict[str, int]] = {}
        """The length of each other line. Nearly every key has one waiter, for which a `KeyLine` would cost too much."""
        self._per_key = per_key
        self._reserved_seats = capacity.seats - capacity.places // 2

    @property
    def has_spare_seat(self) -> bool:
        """Whether an acquire may take a seat although its key may be free.

        A waiting acquire looks like a slow one, and may load the store like any request. So only a few seats are spare.
        """
        return self.seats.free > self._reserved_seats

    def join_line(self, key: str) -> None:
        """Take a place in the line of `key`, even if none is free."""
        if key in self.lines:
            self.lines[key].free -= 1
        elif (length := self.short_lines.pop(key, 0) + 1) < self._per_key:
            self.short_lines[key] = length
        else:
            self.lines[key] = KeyLine(0)

    def leave_line(self, key: str) -> None:
        """Free a place in the line of `key`."""
        if length := self.short_lines.pop(key, 0):
            if length > 1:
                self.short_lines[key] = length - 1
            return
        line = self.lines[key]
        line.leave()
        self.drop_if_empty(key, line)

    def drop_if_empty(self, key: str, line: KeyLine) -> None:
        """Forget the `line` of `key` if it has no waiter."""
        if line.free == self._per_key and self.lines.get(key) is line:
            del self.lines[key]

    def list_lines(self, keys: tuple[str, ...]) -> list[KeyLine]:
        """Return those lines of `keys` that have been full."""
        return [line for key in keys if (line := self.lines.get(key)) is not None]


class Admission:
    """The places and waiting rooms of one client on one event loop. `timeout` is the client's, in seconds."""

    def __init__(self, capacity: Capacity = TABLE_CAPACITY, timeout: float = math.inf) -> None:
        self.capacity: Final = capacity
        self.timeout: Final = timeout
        self.try_seconds: Final = min(HEDGED_TRY_SECONDS, timeout)
        self.places: Final = Gate(capacity.places)
        self.room: Final = WaitingRoom(capacity, WAITERS_PER_KEY_MAX)
        self.holders_room: Final = WaitingRoom(capacity, capacity.holders_per_key)
        """The room for callers that hold a lock. The waiters for that lock must not take the seat that its holder needs."""
        self.answered_at: float = -math.inf
        """The last time at which an admitted request got its answer."""
        self._failing_since = self._failed_at = self._sweep_at = -math.inf

    def is_clear(self, keys: tuple[str, ...]) -> bool:
        """Return whether an acquire of `keys` would overtake no queued call. Safe from any thread."""
        if self.places.free <= 0:
            return False
        if not (self.room.lines or self.holders_room.lines):
            return True
        lines = self.room.list_lines(keys) + self.holders_room.list_lines(keys)
        return all(line.free > 0 for line in lines)

    def note_silence(self, since: float, now: float, responded_at: float, cause: str) -> None:
        """Fail the queued calls if the store is down, given a request that has had no definite answer `since` a time.

        `responded_at` includes renewals. If only they succeed, new work cannot start, but a waiter may still get its key.
        """
        # One failing request may replace another, as a new session does a renewal.
        if since > self._failed_at + QUEUED_FRACTION * self.timeout:
            self._failing_since = since
        self._failed_at = now
        silent_from = now - SILENCE_FRACTION * self.timeout
        if max(self._failing_since, self.answered_at) > silent_from or now < self._sweep_at:
            return
        self._sweep_at = now + SWEEP_FRACTION * self.timeout
        message = f"the request was not sent, because earlier ones get no answer (last: {cause})"
        gates = [self.places, *(self._list_waiting_gates() if responded_at <= silent_from else ())]
        _fail_all(gates, now - QUEUED_FRACTION * self.timeout, lambda: Unreachable(message))

    def close(self) -> None:
        """Fail the queued calls, because the client closes."""
        gates = [self.places, *self._list_waiting_gates()]
        _fail_all(gates, math.inf, lambda: ClientClosed("the client was closed"))

    def _list_waiting_gates(self) -> Iterator[Gate]:
        for room in (self.room, self.holders_room):
            yield room.seats
            yield from room.lines.values()


def _fail_all(gates: list[Gate], queued_before: float, error: Callable[[], Exception]) -> None:
    for gate in gates:
        gate.fail(queued_before, error)
