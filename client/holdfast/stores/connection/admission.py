"""A client's one point of admission, which bounds what the client asks of its store at a time.

A program may start 100,000 calls at once. The client sends a few of them, and queues the rest here.

A *waiter* is an acquire with a wait. The client's waiters for one key form a *line* (`line.py`). Only the first few, the line's
*front*, wait at the store; the others are *held back* in the client. A request needs one of five permits:

    place         for a request that the store answers promptly: a release, a read, an acquire that does not wait
    seat          for the first waiter of a line, to wait at the store until it is granted or its caller's wait ends
    next seat     the same, for the other waiters of the front
    holder seat   the same, for a waiter that gets neither, but whose task or thread holds a lock
    turn          a seat for a limited time, for a waiter at the front that gets none of the three (`turns.py`)

A waiter keeps its kind of seat when it moves up in its line. While no next seat is free, a front is only the line's first waiter.
With 2 seats and 1 next seat, and the keys a, b and c held by other clients:

    a1 waits for a    it is first in its line, and takes a seat
    a2 waits for a    it takes the next seat
    a3 waits for a    no next seat is free, so it is held back
    b1 waits for b    it takes the other seat
    c1 waits for c    it is first in its line, but no seat is free, so it takes turns
    a1 is granted     its seat is free; a2 is now first, but keeps the next seat, so a3 stays held back
    c1's turn ends    it takes the free seat
    a2 is granted     a3 is first, finds no seat, and takes turns

Each kind of permit is counted by a `Gate`, and `Admission.__init__` says which program needs it. `acquiring/waiter.py` takes a
waiter through them. Renewals, and the opening and closing of sessions, need no permit.

Admission may delay a call, but never starves or refuses it:

* Overtaking is bounded: a call behind n others gets one of the next `OLDEST_EVERY` * (n + 1) places.
* Nobody has a place while it waits for a holder, a seat or a crowded key, so a release never waits behind a waiter.
  A request that backs off from an overloaded or silent node keeps its place, which is that node's relief.
* A queued call fails only where its request would have failed too. It has then sent nothing, unless it queues for a retry.

The constants of `Capacity` give the numbers of permits, and docs/reference/client.md says what a program notices of them.
As many turns run at a time as there are places, and at most half of them are long. A waiter gets its first turn within two
seconds, plus the store's response time and the first delay below. Later turns come in order of arrival.

    a delay of 1 s                      for each so many keys                     stream   HTTP   Redis, PostgreSQL   other SQL
    before the first turn               that are ahead, and have had no turn      112      56     28                  14
    at most, in a round of later turns  that have no seat                         128      64     32                  16

While new waiters keep arriving, a round can take eight times as long. The retries for crowded keys are at most 64 a second in all.

The TypeScript client repeats these rules in `client/typescript/src/connection/admission.ts`, so change both together.
"""

import math
from collections.abc import Callable
from itertools import islice
from typing import Final, NamedTuple

from holdfast.errors import Unreachable
from holdfast.stores.connection.gate import Gate, Wakeup
from holdfast.stores.connection.hedging import HEDGED_TRY_SECONDS
from holdfast.stores.connection.line import Line
from holdfast.stores.connection.turns import LongTurns

# The ranks in the queue for places. The lowest goes first, so work that has begun is finished before new work begins.
FINISHING: Final = -math.inf  # a mark, checkpoint, completion, release or cancel
CONTINUING: Final = -1e30  # a read, an acquire by a caller that holds a lock, a waiter's next try
NEW: Final = math.inf  # an acquire under no lock

WAITERS_PER_KEY_MAX: Final = 8
"""The waiters for one key at the store. A few keep the key busy, and each further one slows its hand-over."""
CROWDED_KEY_PERMITS: Final = 16
"""The requests that may repeat the refusal of a crowded key at a time (`crowded_keys.py`)."""
SILENCE_FRACTION: Final = 0.8
"""The part of `timeout` without an answer after which the store counts as down, just before the requests in flight give up."""
SILENCE_CHECKS_PER_TIMEOUT: Final = 20
"""How often, at most, a silent store makes the client search its queue for calls to fail."""

WANTS_HOLDER_SEAT: Final = object()
"""The group in `Admission.held_back` of the waiters that may skip their lines, but have found no holder seat."""


class Capacity(NamedTuple):
    """How much one client asks of a kind of store at a time."""

    places: int
    seats: int
    holders: int = 32
    """The number of holder seats."""
    detects_deadlocks: bool = True
    """Whether the store refuses a wait that would close a cycle of waiting holders."""


TABLE_CAPACITY: Final = Capacity(places=256, seats=6000, holders=4000)
"""For a cluster's stream, and for memory. It stays within a node's window for one stream."""
HTTP_CAPACITY: Final = Capacity(places=128, seats=400, holders=200)
"""For a cluster over plain HTTP, where each acquire takes one of 1,000 connections."""
REDIS_CAPACITY: Final = Capacity(places=64, seats=3000, holders=32, detects_deadlocks=False)
"""For Redis. The places fill two batches, so that the server works on one while the client handles the other."""
SQL_CAPACITY: Final = Capacity(places=32, seats=1200, holders=32, detects_deadlocks=False)
"""For SQL, where a waiter costs a transaction every 10 s."""
POSTGRES_CAPACITY: Final = SQL_CAPACITY._replace(places=64)
"""For PostgreSQL without a limit of connections. As on Redis, the places fill two batches."""
PLACES_PER_SQL_CONNECTION: Final = 4


def scale_sql_capacity(max_connections: int) -> Capacity:
    """Return the capacity of a SQL client with limited connections.

    A try's timeout includes its wait for a connection. With all places on one slow connection, every try would time out.
    """
    for_calls = max_connections - 2  # the others are for renewals and notifications
    places = min(for_calls * PLACES_PER_SQL_CONNECTION, SQL_CAPACITY.places)
    return SQL_CAPACITY._replace(places=places)


class Admission:
    """The gates and lines of one client on one event loop. `timeout` is the client's, in seconds."""

    def __init__(self, capacity: Capacity = TABLE_CAPACITY, timeout: float = math.inf) -> None:
        self.capacity: Final = capacity
        self.timeout: Final = timeout
        self.first_try_seconds: Final[float] = min(HEDGED_TRY_SECONDS, timeout)
        """The time for the response to a first try on the stream that does not wait."""

        self.places: Final = Gate(capacity.places)
        """For prompt requests. Without them, a batch of 100,000 payments would starve its own releases and renewals."""
        self.seats: Final = Gate(capacity.seats)
        """For the first waiter of each line. If waiters kept places instead, they would starve the releases that they wait for."""
        self.next_seats: Final = Gate(math.ceil(capacity.seats / 4))
        """For the rest of each front. If these shared `seats`, a batch on many busy keys would take eight seats for each key,
        and starve a waiter for another key of a seat: it would get only turns, and lose its position at the store after each."""
        self.holder_seats: Final = Gate(capacity.holders)
        """For a caller that holds a lock and skips a line. Without them, two transfers that lock two accounts in opposite order
        would starve behind the waiters that they block, and the store would never see their deadlock."""
        self.turns: Final = Gate(max(capacity.places, 2))
        """For a waiter at a front that finds no seat. Without them, a standby that waits for more keys than there are seats
        would starve every later waiter of its client, even one whose key becomes free."""
        self.long_turns: Final = LongTurns(limit=self.turns.free // 2)
        self.crowded_key_permits: Final = Gate(CROWDED_KEY_PERMITS)
        """For retries that have left their places (`crowded_keys.py`)."""

        self.front_max: int = WAITERS_PER_KEY_MAX
        """The length of a line's front, unless the next seats are all taken (`measure_front`)."""
        self.lines: Final[dict[str, Line]] = {}
        self.held_back: Final[dict[object, dict[Wakeup, None]]] = {}
        """The waiters that sleep behind a front, in order. They are grouped by task or thread, or under `WANTS_HOLDER_SEAT`."""
        self.seated: int = 0
        """The number of waiters that have a seat of any kind, or a turn."""
        self.turns_moved_at: float = -math.inf
        """The time at which a waiter with the default wait was last given its first turn."""

        # What `note_silence` needs to tell an outage from a few slow requests.
        self._paused_since = self._paused_until = -math.inf
        self._answered_at = -math.inf
        self._failing_since = -math.inf
        self._failed_at = -math.inf
        self._next_silence_check_at = -math.inf

    def is_clear(self, keys: tuple[str, ...]) -> bool:
        """Return whether an acquire of `keys` would overtake no queued call. Only this method is safe from any thread."""
        waiters_ahead = 0
        if self.lines:
            waiters_ahead = max([len(self.lines.get(key, ())) for key in keys])
        seats = self.seats if waiters_ahead == 0 else self.next_seats
        return self.places.has_room() and seats.has_room() and waiters_ahead < self.front_max

    # -- seats and turns

    def has_few_seated(self) -> bool:
        """Return whether a new waiter may take a seat without first asking whether its key is held.

        That saves a request. But only a few may do so, or a burst of waiters for free keys would bypass the limit of the places.
        """
        return self.seated < self.capacity.places // 2

    def take_seat(self, seats: Gate) -> None:
        """Take one of `seats`, `next_seats` or `holder_seats`. Nobody queues at these gates, so the caller checks for room."""
        seats.enter_now()
        self.seated += 1

    def begin_turn(self) -> None:
        """Count a waiter that has entered `turns` as seated."""
        self.seated += 1

    def leave_seat(self, seats: Gate) -> None:
        """Return a seat or a turn to its gate."""
        self.seated -= 1
        seats.leave()
        if seats is self.holder_seats:
            for wakeup in islice(self.held_back.get(WANTS_HOLDER_SEAT, ()), seats.free):
                wakeup.wake()

    def note_turns_moved(self, now: float) -> None:
        """Record that a waiter with the default wait is given its first turn, which extends the default waits in the lines."""
        self.turns_moved_at = now

    # -- lines

    def measure_front(self) -> int:
        """Return how many waiters of a line are its front now: only the first, while the others would find no next seat."""
        return self.front_max if self.next_seats.has_room() else 1

    def join_line(self, key: str, waiter: object) -> Line:
        """Add `waiter` to the end of the line for `key`, and return that line."""
        if key not in self.lines:
            self.lines[key] = Line(key)
        line = self.lines[key]
        line.join(waiter)
        return line

    def leave_line(self, line: Line, waiter: object) -> None:
        """Remove `waiter` from `line`, and wake the waiters that may have reached the front."""
        line.leave(waiter)
        if len(line) == 0:
            del self.lines[line.key]
        else:
            line.wake_first(self.front_max)

    def add_held_back(self, group: object, wakeup: Wakeup) -> None:
        """List a waiter that goes to sleep behind a front."""
        self.held_back.setdefault(group, {})[wakeup] = None

    def remove_held_back(self, group: object, wakeup: Wakeup) -> None:
        """Remove a waiter from `held_back`, after it was woken, has timed out or was cancelled."""
        del self.held_back[group][wakeup]
        if not self.held_back[group]:
            del self.held_back[group]

    def wake_waiters_of(self, holder: object) -> None:
        """Wake the held-back waiters of a task or thread that has just got a lock, because they may now skip their lines."""
        for wakeup in self.held_back.get(holder, ()):
            wakeup.wake()

    # -- failures

    def note_answer(self, now: float) -> None:
        """Record that the store has answered a request, so it is not silent."""
        self._answered_at = now

    def note_pause(self, now: float, seconds: float) -> None:
        """Record that the store has refused an acquire because it pauses its grants, for at least another `seconds`."""
        if now > self._paused_until + self.timeout:
            self._paused_since = now
        self._paused_until = now + seconds

    def measure_pause(self, since: float) -> float:
        """Return the seconds after `since` for which the store is known to have been in its latest pause."""
        return max(0.0, self._paused_until - max(self._paused_since, since))

    def note_silence(self, since: float, tried_at: float, now: float, cause: str) -> None:
        """Record that a request's tries from `since` to `tried_at` got no answer. If the store is down, fail queued calls.

        The store is down if requests have been failing, and none was answered, for most of `timeout`. A queued call fails if
        it would have timed out too: its own wait ended at least that long ago, and before the unanswered try was sent.
        """
        is_new_outage = since > self._failed_at + self.timeout / 2
        if is_new_outage:
            self._failing_since = since
        self._failed_at = now
        long_ago = now - SILENCE_FRACTION * self.timeout
        is_store_down = self._failing_since <= long_ago and self._answered_at <= long_ago
        if is_store_down and now >= self._next_silence_check_at:
            self._next_silence_check_at = now + self.timeout / SILENCE_CHECKS_PER_TIMEOUT
            message = f"the request was not sent, as earlier ones get no answer (last: {cause})"
            self.places.fail(lambda: Unreachable(message), ended_by=min(long_ago, tried_at))

    def fail_all(self, build_error: Callable[[], Exception]) -> None:
        """Fail all queued calls, because the client closes, or has no session and cannot open one."""
        for gate in (self.places, self.turns, self.crowded_key_permits):
            gate.fail(build_error)
        for group in self.held_back.values():
            for wakeup in group:
                wakeup.fail(build_error)
