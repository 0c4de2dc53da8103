"""Takes an acquire that may wait from its first place to a seat. `connection/admission.py` defines places, lines and seats.

    a place --> asks without waiting --> held --> the front of its lines --> a seat --> waits at the store

* A waiter is held back only behind earlier waiters for one of its keys, and not if deadlock detection needs it.
* If all seats are kept, the further waiters take turns at the store in order of arrival. A waiter asks again after
  each turn. If its key has a new holder, the next turn is longer, until one outlasts the key's queue.
* Only the store refuses. A wait that ends in the client makes a last try.
* The default wait of `once` and `payment` lasts while the client's queues move, and begins again at the store. Otherwise a batch
  with several payments for each customer would fail as soon as it took longer than that wait.
"""

from __future__ import annotations

import asyncio
import math
from itertools import islice
from typing import TYPE_CHECKING, Final

from holdfast.connection.admission import CONTINUING, Line
from holdfast.connection.gate import Gate

if TYPE_CHECKING:
    from holdfast.connection.requester import Requester
    from holdfast.sessions.holds import HoldRegistry

TURN_SECONDS: Final = 1.0


class Waiter:
    """An acquire that may wait. It takes over its caller's place. Call `end` however the acquire ends."""

    def __init__(
        self, requester: Requester, holds: HoldRegistry, holder: object, keys: tuple[str, ...]
    ) -> None:
        self.wait_until: float = -math.inf
        self.seated_until: float = -math.inf
        """The end of the next request's wait at the store."""
        self._admission, self._clock = requester.admission, requester.clock
        self._holds, self._holder = holds, holder
        self._taken: Gate | None = self._admission.places
        self._keeps_seat, self._default_wait = False, 0.0
        self._turn_seconds, self._blocker = TURN_SECONDS, 0
        self._lines = {key: self._admission.lines.setdefault(key, Line()) for key in keys}
        for line in self._lines.values():
            line[self] = None

    def begin(self, wait_until: float, default_wait: float, *, is_sent: bool) -> bool:
        """Return whether a request may be sent at once. Otherwise call `wait_for_seat`. `default_wait` is 0 for a chosen wait."""
        admission, self.wait_until, self._default_wait = self._admission, wait_until, default_wait
        if not (is_sent or self._is_at_front()):
            return len(self._lines) > 1  # another key may decide at once, as a finished one does
        # A waiting acquire looks like a slow one. So only a few take a seat without evidence that their key is held.
        if is_sent or admission.kept_seats < admission.capacity.places // 2:
            admission.places.leave()
            admission.seats.free -= 1
            self._sit(keeps_seat=True)
        return True

    async def wait_for_seat(self, blocker: int = 0) -> None:
        """Queue for a seat, or for a place to ask again. `blocker` is the newest token that the last refusal has named."""
        admission, clock = self._admission, self._clock
        has_had_turn = self._taken is admission.seats and not self._keeps_seat
        self._turn_seconds *= 4 if 0 < self._blocker < blocker else 1
        self._blocker = blocker or self._blocker
        if self._taken is admission.places:
            # Not at once: the places then limit how many calls of a burst join a line in one turn of the event loop.
            asyncio.get_running_loop().call_soon(admission.places.leave)
            self._taken = None
        self._leave()
        if not has_had_turn and await self._wait_for_front():
            is_default_queued = self._default_wait and admission.seats.free <= 0
            until = math.inf if self._default_wait else self.wait_until
            if await self._enter(admission.seats, until):
                if is_default_queued:
                    admission.seats_moved_at = clock.now()
                self._sit(keeps_seat=admission.kept_seats < admission.capacity.seats)
                return
        await admission.places.enter(CONTINUING, self.wait_until)
        self._taken = admission.places

    def end(self, *, is_granted: bool) -> None:
        """Free all that the acquire has taken, and wake the waiters that have reached the front."""
        self._leave()
        for key, line in self._lines.items():
            del line[self]
            if not line:
                del self._admission.lines[key]
                continue
            if is_granted:
                line.granted_at = self._clock.now()
            for gate in filter(None, islice(line.values(), self._admission.count_front())):
                gate.leave()

    def _is_at_front(self) -> bool:
        front, capacity = self._admission.count_front(), self._admission.capacity
        if all(self in islice(line, front) for line in self._lines.values()):
            return True
        has_room = 4 * self._admission.kept_seats < 3 * capacity.seats
        return capacity.detects_deadlocks and has_room and self._holds.is_holding(self._holder)

    async def _wait_for_front(self) -> bool:
        held_back = self._admission.held_back
        while not self._is_at_front():
            if self._default_wait:
                grants = [each.granted_at for each in self._lines.values()]
                moved_at = max(self._admission.seats_moved_at, *grants)
                self.wait_until = max(self.wait_until, moved_at + self._default_wait)
            if self._clock.now() >= self.wait_until:
                return False
            gate, gates = Gate(0), held_back.setdefault(self._holder, {})
            gates[gate] = None
            for line in self._lines.values():
                line[self] = gate
            try:
                await self._enter(gate, self.wait_until)
            finally:
                del gates[gate]
                if not gates:
                    del held_back[self._holder]
        return True

    async def _enter(self, gate: Gate, until: float) -> bool:
        try:
            async with self._clock.timeout(until - self._clock.now()):
                await gate.enter()
        except TimeoutError:
            return False
        return True

    def _sit(self, *, keeps_seat: bool) -> None:
        seats, now = self._admission.seats, self._clock.now()
        if self._default_wait:
            self.wait_until, self._default_wait = now + self._default_wait, 0.0
        self._taken, self._keeps_seat = seats, keeps_seat
        self._admission.kept_seats += keeps_seat
        turn = max(self._turn_seconds, min(seats.free, 30))  # seats to spare make it longer
        self.seated_until = self.wait_until if keeps_seat else min(self.wait_until, now + turn)

    def _leave(self) -> None:
        self._admission.kept_seats -= self._keeps_seat
        if self._taken is not None:
            self._taken.leave()
        self._taken, self._keeps_seat, self.seated_until = None, False, -math.inf
