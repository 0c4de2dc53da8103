"""Takes one acquire through its client's queues. `connection/admission.py` defines places, lines and seats.

    a place, in order --> the line of each key --> a spare seat ---------------------> waits at the store
                                                   or else asks without waiting --> held --> a seat

* The wait begins with the first place, so the length of a batch costs no call its lock. Time in a line counts against it.
* The default wait of `once` and `payment` is *patient*: it lasts while the lines move or all seats are taken, and begins again
  at the store. Otherwise a batch with several payments for each customer would fail as soon as it took longer than that wait.
* An acquire never has a place while it waits for a holder, a line or a seat.
* Lines are entered in the order of their keys, so that acquires of several keys cannot block each other here.
* If all seats are taken, an acquire asks again from time to time, because its key may become free first. It does so
  only if a place is free, unless its caller holds a lock or its wait ends.
* A wait that ends in a line is refused without a request only if the store has shown meanwhile that the key was busy.
"""

from __future__ import annotations

import asyncio
import math
from typing import TYPE_CHECKING, Final

from holdfast.connection.admission import CONTINUING, NEW
from holdfast.grant import hold_of, running_grant
from holdfast.options import DEFAULTS, AttemptOptions
from holdfast.results.refusals import build_wait_timeout

if TYPE_CHECKING:
    from holdfast.connection.admission import Admission, KeyLine
    from holdfast.connection.gate import Gate
    from holdfast.options import LockOptions
    from holdfast.runtime.clock import Clock

POLLS_PER_SECOND: Final = 50
"""How often the acquires without a seat ask again, all together."""
POLL_SECONDS_MIN: Final = 0.25


def rank_acquire(*, is_holding: bool) -> float:
    """Return the rank of the caller's acquire.

    A child task of a decorated function works for that function's lock. The newest lock goes first, so that the members of a batch
    under one outer lock finish before further ones begin.
    """
    if is_holding:
        return CONTINUING
    grant = running_grant.get()
    return NEW if grant is None else -hold_of(grant).response.sent_at


class AcquireTurn:
    """The shares of its client's request limits that one acquire occupies. Call `end` however the acquire ends."""

    __slots__ = (
        "_admission",
        "_clock",
        "_has_place",
        "_is_holding",
        "_is_patient",
        "_keys",
        "_lined",
        "_room",
        "_started_at",
        "_wait",
        "has_seat",
        "wait_until",
    )

    def __init__(
        self,
        admission: Admission,
        clock: Clock,
        keys: tuple[str, ...],
        started_at: float,
        options: LockOptions,
        is_holding: bool,
    ) -> None:
        self._wait = wait = 0.0 if options is DEFAULTS else options.wait_seconds
        self._is_patient = type(options) is AttemptOptions and options.has_default_wait
        self.wait_until: float = started_at + wait
        self.has_seat: bool = False
        """Whether the acquire may wait at the store. Otherwise it asks without waiting."""
        self._admission = admission
        self._clock = clock
        self._keys = keys
        self._started_at = started_at
        self._is_holding = is_holding
        self._room = admission.holders_room if is_holding else admission.room
        self._has_place = False
        self._lined: tuple[str, ...] = ()

    def try_enter(self, is_sent: bool) -> bool:
        """Do the work of `enter` and return True, if no queue is in the way or a calling thread has already sent the request."""
        admission, room = self._admission, self._room
        if not (
            is_sent or (admission.is_clear(self._keys) if self._wait else admission.places.free > 0)
        ):
            return False
        if self._wait:
            for key in self._keys:
                room.join_line(key)
            self._lined = self._keys
            self.has_seat = is_sent or room.has_spare_seat
        if self.has_seat:
            room.seats.free -= 1
        else:
            admission.places.free -= 1
            self._has_place = True
        return True

    async def enter(self) -> None:
        """Wait until the acquire may send its first request.

        Raises `NotAcquired` if its wait ends in a line, `Unreachable` if the store is down, and `ClientClosed`.
        """
        queued_at = self._clock.now()
        await self._take_place(rank_acquire(is_holding=self._is_holding))
        self.wait_until += self._clock.now() - queued_at
        if not self._wait:
            return
        for key in sorted(set(self._keys)):
            if not await self._enter_line(key):
                return
        if self._room.has_spare_seat or not self._has_place:
            await self.take_seat()

    async def _enter_line(self, key: str) -> bool:
        """Enter the line of `key`. Return False if the wait ends first, and the acquire must make a last try."""
        room, queued_at = self._room, self._clock.now()
        while (line := room.lines.get(key)) is not None:
            try:
                if await self._enter_until(line, self.wait_until):
                    break
            finally:
                room.drop_if_empty(key, line)
            if self._is_patient:
                moves = [each.moved_at for each in (line, *room.list_lines(self._keys))]
                moved_at = max(moves) if room.seats.free > 0 else self._clock.now()
                self.wait_until = moved_at + self._wait
            if not self._is_patient or self.wait_until <= self._clock.now():
                await self._prepare_last_try(line, queued_at)
                return False
        else:
            room.join_line(key)
        self._lined += (key,)
        return True

    async def take_seat(self) -> None:
        """Exchange the place for a seat, because the key is busy. If none becomes free soon, take a place to ask again."""
        seats, clock = self._room.seats, self._clock
        until, must_queue = math.inf if self._is_patient else self.wait_until, seats.free <= 0
        while True:
            ask_at = clock.now() + max(POLL_SECONDS_MIN, len(seats) / POLLS_PER_SECOND)
            self.has_seat = await self._enter_until(seats, min(ask_at, until))
            if self.has_seat:
                if self._has_place:
                    self._has_place = False
                    self._admission.places.leave()
                break
            if self._is_holding or ask_at >= until or self._admission.places.free > 0:
                await self._take_place(CONTINUING)
                break
        if self._is_patient:
            self.wait_until = clock.now() + self._wait
        if must_queue and self.has_seat:
            for line in self._room.list_lines(self._keys):
                line.moved_at = clock.now()

    def note_answer(self, is_busy: bool, is_granted: bool = False) -> None:
        """Record that the store has answered. `is_busy` says that it has refused the keys as held, or granted them exclusively."""
        now = self._admission.answered_at = self._clock.now()
        if is_busy and self._room.lines:
            for line in self._room.list_lines(self._keys):
                line.busy_at = now
                if is_granted:
                    line.moved_at = now

    def end(self) -> None:
        """Free all that the acquire has taken."""
        if self._has_place:
            self._admission.places.leave()
        for key in self._lined:
            self._room.leave_line(key)
        if self.has_seat:
            self._room.seats.leave()

    async def _enter_until(self, gate: Gate, until: float) -> bool:
        """Enter a line or take a seat, and give up the place if that takes time. Return False if `until` comes first."""
        if gate.free > 0:
            gate.free -= 1
            return True
        if self._has_place:
            # Not at once: the places then limit how many calls of a burst join a line in one turn of the event loop.
            asyncio.get_running_loop().call_soon(self._admission.places.leave)
            self._has_place = False
        try:
            async with self._clock.timeout(until - self._clock.now()):
                await gate.enter(self._started_at, self._started_at)
        except TimeoutError:
            return False
        return True

    async def _prepare_last_try(self, line: KeyLine, queued_at: float) -> None:
        """Raise `NotAcquired` if the key of `line` has been busy since `queued_at`. Otherwise take a place, to ask the store."""
        if line.busy_at < queued_at:
            await self._take_place(CONTINUING)
        if line.busy_at >= queued_at:
            raise build_wait_timeout(self._keys)
        self.wait_until = -math.inf

    async def _take_place(self, rank: float) -> None:
        await self._admission.places.enter(rank, self._started_at)
        self._has_place = True
