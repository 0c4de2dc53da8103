"""Takes an acquire that may wait from its first place to a seat. `connection/admission.py` defines places, lines and seats.

    a place --> asks without waiting --> held --> the front of its lines --> a seat --> waits at the store

* A waiter is held back only behind earlier waiters for one of its keys. A holder is not, because deadlock detection needs it.
* It joins its lines in the order of their keys, each from the front of the last, so that waiters cannot block each other here.
* First waiters without a seat take turns at the store, and ask again after each turn. First turns go ahead of later ones.
* If the key has a new holder, the waiter wants a longer turn, until one outlasts the key's queue. At most half of the turns are
  long, and a waiter takes short ones until it may have a long one. So half of the turns are passed on every `TURN_SECONDS`.
* Only the store refuses. A wait that ends in the client makes a last try, unless an equal request has been refused since then.
* The default wait of `once` and `payment` lasts while the client's queues move, and begins again at the store. Otherwise a batch
  with several payments for each customer would fail as soon as it took longer than that wait.
"""

import asyncio
import math
from dataclasses import replace
from itertools import islice
from typing import Final

from holdfast.connection.admission import CONTINUING, Line
from holdfast.connection.error_responses import error_from_response
from holdfast.connection.gate import Gate
from holdfast.connection.requester import Requester
from holdfast.connection.transport import Response
from holdfast.options import AttemptOptions, LockOptions
from holdfast.protocol.decoding import decode_problem
from holdfast.sessions.holds import HoldRegistry

TURN_SECONDS: float = 1.0
"""The length of a short turn."""
TURN_GROWTH: Final = 4
FIRST_TURN: Final = 0.0  # the ranks in the queue for turns
LATER_TURN: Final = 1.0


class Waiter:
    """An acquire that may wait. It takes over its caller's place. Call `end` however the acquire ends."""

    def __init__(
        self, requester: Requester, holds: HoldRegistry, holder: object, keys: tuple[str, ...]
    ) -> None:
        self.seated_until: float = -math.inf  # the end of the next request's wait at the store
        self._admission, self._clock = requester.admission, requester.clock
        self._holds, self._holder, self._keys = holds, holder, keys
        self._taken: Gate | None = self._admission.places
        self._wanted_turn_seconds = TURN_SECONDS
        self._last_turn_seconds = 0.0
        self._blocker = 0  # the token of the newest holder that a refusal has named
        self._lines: dict[str, Line] = {}

    def begin(self, options: LockOptions, wait_until: float, *, is_sent: bool) -> bool:
        """Return whether a request may be sent at once. Otherwise call `wait_for_seat`."""
        self.wait_until: float = wait_until
        is_default = type(options) is AttemptOptions and options.has_default_wait
        self._default_wait, self._mode = options.wait_seconds if is_default else 0.0, options.mode
        admission, seats = self._admission, self._choose_seats()
        is_free = seats is not None and seats is not admission.turns
        # A waiting acquire looks like a slow one. So only a few take a seat without evidence that their key is held.
        if is_sent or (is_free and admission.seated < admission.capacity.places // 2):
            admission.places.leave()
            self._sit(seats if seats and is_free else admission.seats)
        return is_sent or seats is not None or len(self._keys) > 1  # another key may be done

    async def wait_for_seat(self, refusal: Response | None = None) -> None:
        """Block until the acquire may send its next request. Raise `NotAcquired` if its keys are held at the end of its wait."""
        admission, line, taken = self._admission, self._line, self._taken
        if refusal is not None:
            known_at = refusal.sent_at if taken is admission.places else self._clock.now()
            line.refusal = known_at, (self._keys, self._mode), refusal
            self._raise_if_refused(line)
            self._lengthen_turn_if_key_moved(refusal)
        if taken is admission.places:
            # Not at once: the places then limit how many calls of a burst join a line in one turn of the event loop.
            asyncio.get_running_loop().call_soon(admission.places.leave)
            self._taken = None
        self._leave()
        seats = None if taken is admission.turns else await self._wait_for_front()
        until = math.inf if self._default_wait else self.wait_until
        rank = LATER_TURN if self._last_turn_seconds else FIRST_TURN
        if seats and await self._enter(seats, until, rank):
            seats.free += 1
            if seats is admission.turns and self._default_wait:
                admission.turns_moved_at = self._clock.now()
            self._sit(self._choose_seats() or seats)
            return seats.leave(0)  # passes the turn on if a seat has become free meanwhile
        await admission.places.enter(CONTINUING, self.wait_until)
        self._taken = admission.places
        return self._raise_if_refused(line)

    def end(self, *, is_granted: bool) -> None:
        """Free all that the acquire has taken, and wake the waiters that have reached the front."""
        self._leave()
        self._admission.long_turns.leave(self)
        for key, line in self._lines.items():
            del line[self]
            if not line:
                del self._admission.lines[key]
            elif is_granted:
                line.granted_at = self._clock.now()
            for gate in filter(None, islice(line.values(), self._admission.front)):
                gate.leave()

    def _lengthen_turn_if_key_moved(self, refusal: Response) -> None:
        token = max((it.token for it in decode_problem(refusal.body).holders or ()), default=0)
        if 0 < self._blocker < token:
            # A short turn that stood in for a long one does not show that the long one is too short.
            longer = TURN_GROWTH * self._last_turn_seconds
            self._wanted_turn_seconds = max(self._wanted_turn_seconds, longer)
        self._blocker = token or self._blocker

    def _begin_turn(self) -> float:
        """Return the length of the turn that begins now."""
        wants_long_turn = self._wanted_turn_seconds > TURN_SECONDS
        if wants_long_turn and self._admission.long_turns.request(self):
            self._last_turn_seconds = self._wanted_turn_seconds
        else:
            self._last_turn_seconds = TURN_SECONDS
        return self._last_turn_seconds

    def _may_skip(self) -> bool:
        # A default wait would begin at the store behind all other holders, so it skips only for deadlock detection.
        is_useful = self._admission.capacity.detects_deadlocks or not self._default_wait
        return is_useful and self._holds.is_holding(self._holder)

    def _choose_seats(self) -> Gate | None:
        admission = self._admission
        front = admission.front if admission.next_seats.free > 0 else 1
        for key in sorted(set(self._keys))[max(len(self._lines) - 1, 0) :]:  # from its last line
            self._line: Line = admission.lines.setdefault(key, Line())
            self._lines.setdefault(key, self._line).setdefault(self)
            if not (is_at_front := self in islice(self._line, front)):
                break
        is_next = front > 1 and any(next(iter(it)) is not self for it in self._lines.values())
        if is_at_front and (seats := admission.next_seats if is_next else admission.seats).free > 0:
            return seats
        if admission.holder_seats.free > 0 and self._may_skip():
            return admission.holder_seats
        return admission.turns if is_at_front else None

    async def _wait_for_front(self) -> Gate | None:
        held_back, lines = self._admission.held_back, self._lines.values()
        while (seats := self._choose_seats()) is None:
            if self._default_wait:
                moved_at = max(self._admission.turns_moved_at, *(it.granted_at for it in lines))
                self.wait_until = max(self.wait_until, moved_at + self._default_wait)
            if self._clock.now() >= self.wait_until:
                break
            gate = self._line[self] = Gate(0)
            group = self._admission.holder_seats if self._may_skip() else self._holder
            held_back.setdefault(group, {})[gate] = None
            try:
                await self._enter(gate, self.wait_until)
            finally:
                del held_back[group][gate]
                if not held_back[group]:
                    del held_back[group]
        return seats if self._default_wait or self._clock.now() < self.wait_until else None

    async def _enter(self, gate: Gate, until: float, rank: float = 0.0) -> bool:
        try:
            async with self._clock.timeout(until - self._clock.now()):
                await gate.enter(rank)
        except TimeoutError:
            return False
        return True

    def _raise_if_refused(self, line: Line) -> None:
        refused_at, request, response = line.refusal
        if response and refused_at >= self.wait_until and request == (self._keys, self._mode):
            raise error_from_response(replace(response, code="wait_timeout"), self._keys)

    def _sit(self, seats: Gate) -> None:
        seats.free -= 1
        self._admission.seated += 1
        if self._default_wait:
            self.wait_until, self._default_wait = self._clock.now() + self._default_wait, 0.0
        self._taken, self.seated_until = seats, self.wait_until
        if seats is self._admission.turns:
            self.seated_until = min(self.wait_until, self._clock.now() + self._begin_turn())
        else:
            self._admission.long_turns.leave(self)

    def _leave(self) -> None:
        if (taken := self._taken) is not None:
            self._admission.seated -= taken is not self._admission.places
            if taken is self._admission.turns and self._last_turn_seconds > TURN_SECONDS:
                self._admission.long_turns.leave(self)
            taken.leave()
            for gate in islice(self._admission.held_back.get(taken, ()), max(taken.free, 0)):
                gate.leave()
        self._taken, self.seated_until = None, -math.inf
