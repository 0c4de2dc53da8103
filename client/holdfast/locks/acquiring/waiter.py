"""`Waiter`, the state machine that takes an acquire with a wait through the client's admission.

`connection/admission.py` defines places, seats, turns, lines and fronts. A waiter sends nothing itself. It decides when its
acquire may send the next request, and how long that request may wait at the store. These are its usual ways:

    on an idle client      ASKING -> SEATED                                    one request, which waits at the store
    on a busy client       ASKING -> IN_LINE -> SEATED                         first a request that does not wait
    with all seats taken   ASKING -> IN_LINE -> AWAITING_TURN -> ON_TURN -> AWAITING_PLACE -> ASKING, and so on

A waiter has at most one permit, which its state names, and returns it when it leaves that state. `TRANSITIONS` has all ways.
They follow four rules:

1. A waiter is held back only behind earlier waiters for one of its own keys.
2. A waiter whose task or thread holds a lock may skip its lines, because the store must see its wait to detect a deadlock.
3. A waiter for several keys joins their lines in sorted order, and each only from the front of the one before. So two waiters
   never hold each other back.
4. Only the store refuses. A wait that ends in the client makes a last try, unless the latest refusal in its line is for
   the same keys and mode, and not older than that end.

A waiter in line takes the first of these that is free (`_find_free_seat`):

    its position    first choice    then, if it holds a lock    otherwise
    FIRST           a seat          a holder seat               AWAITING_TURN
    IN_FRONT        a next seat     (one is always free, or else the front is only the first waiter)
    BEHIND_FRONT                    a holder seat               stays IN_LINE

A client has a quarter as many next seats as seats.

Two kinds of callers need not wait in the client:

* A `once` call with several keys first asks the store, so a duplicate of finished work returns at once. A duplicate of unfinished
  work gets its result only when it may wait at the store, or at the end of its `wait`.
* A caller that holds another lock goes ahead to the store, so that a cluster or `memory://` can detect a deadlock. Up to 4,000
  callers may do so at a time: 200 with `stream=False`, and 32 on SQL and Redis.
"""

import math
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from enum import StrEnum, auto
from typing import Final

from holdfast.locks.acquiring.acquire_request import NOT_WAITING, WaitEnds
from holdfast.locks.acquiring.acquire_steps import AcquireCall
from holdfast.locks.options import AttemptOptions, LockOptions
from holdfast.locks.sessions.holds import HoldRegistry
from holdfast.stores.connection.admission import CONTINUING, WANTS_HOLDER_SEAT, Admission
from holdfast.stores.connection.error_responses import error_from_response
from holdfast.stores.connection.gate import Gate, Wakeup
from holdfast.stores.connection.line import LastRefusal, Line
from holdfast.stores.connection.requester import Requester
from holdfast.stores.connection.transport import Response
from holdfast.stores.connection.turns import TurnPlanner


class State(StrEnum):
    """What a waiter has, and what it may do."""

    # With a permit, the acquire may send a request.
    ASKING = auto()  # has a place; the request does not wait
    SEATED = auto()  # has a seat; the request waits until the caller's wait ends
    ON_TURN = auto()  # has a turn; the request waits until the turn ends
    # Without a permit, the acquire waits in the client.
    IN_LINE = auto()  # until it is at the front of its lines, or can skip them
    AWAITING_TURN = auto()  # in the queue for turns
    AWAITING_PLACE = auto()  # in the queue for places
    ENDED = auto()


class Event(StrEnum):
    """What can happen to a waiter."""

    GOT_PLACE = auto()
    GOT_SEAT = auto()
    GOT_TURN = auto()
    ASKS_FIRST = auto()  # a new waiter keeps its place for a request that does not wait
    HELD_BACK = auto()  # a new waiter finds the front of its line full
    NO_SEAT = auto()  # the waiter is at the front, but the seats are taken
    REFUSED = auto()  # the store says that a key is held, and the wait goes on
    WAIT_OVER = auto()  # the caller's wait has ended in the client


TRANSITIONS: Final[dict[State, dict[Event, State]]] = {
    State.ASKING: {
        Event.GOT_SEAT: State.SEATED,
        Event.ASKS_FIRST: State.ASKING,
        Event.HELD_BACK: State.IN_LINE,
        Event.REFUSED: State.IN_LINE,
    },
    State.IN_LINE: {
        Event.GOT_SEAT: State.SEATED,
        Event.NO_SEAT: State.AWAITING_TURN,
        Event.WAIT_OVER: State.AWAITING_PLACE,  # for the last try
    },
    State.AWAITING_TURN: {
        Event.GOT_TURN: State.ON_TURN,
        Event.GOT_SEAT: State.SEATED,
        Event.WAIT_OVER: State.AWAITING_PLACE,  # for the last try
    },
    State.AWAITING_PLACE: {
        Event.GOT_PLACE: State.ASKING,
    },
    State.SEATED: {
        Event.REFUSED: State.IN_LINE,  # rare: the store has ended the wait early
    },
    State.ON_TURN: {
        Event.REFUSED: State.AWAITING_PLACE,  # it asks once between two turns
    },
    State.ENDED: {},
}
"""The next state for each state and event. A waiter begins as `ASKING`, and `Waiter.end` leads from any state to `ENDED`."""


class Position(StrEnum):
    """Where a waiter stands in its lines."""

    FIRST = auto()
    IN_FRONT = auto()  # but not first
    BEHIND_FRONT = auto()


class Deadline:
    """The end of a caller's wait.

    A wait that the caller has chosen ends at a fixed time. The default wait of `once` and `payment` is *movable* until the waiter
    first waits at the store: it counts from the last movement of the client's queues, and begins again at the store. Otherwise
    a batch with several payments for each customer would fail as soon as it took longer than that wait.

    Any wait gets back the time in which the store has paused its grants, so that the pause alone never makes a key look held.
    """

    def __init__(self, options: LockOptions, ends_at: float) -> None:
        self.ends_at: float = ends_at
        self.is_movable: bool = type(options) is AttemptOptions and options.has_default_wait
        self._seconds = options.wait_seconds
        self._began_at = ends_at - self._seconds
        self._returned_seconds = 0.0

    def make_up_for_pause(self, admission: Admission) -> None:
        """Lengthen the wait by its time in the store's pause, but at most by the client's `timeout`."""
        seconds = min(admission.measure_pause(since=self._began_at), admission.timeout)
        if seconds > self._returned_seconds:
            self.ends_at += seconds - self._returned_seconds
            self._returned_seconds = seconds

    def count_from(self, moved_at: float) -> None:
        """Let a movable wait last for its whole length from the time `moved_at`."""
        self.ends_at = max(self.ends_at, moved_at + self._seconds)

    def begin_at_store(self, now: float) -> None:
        """Begin a movable wait again, and fix its end."""
        if self.is_movable:
            self.ends_at = now + self._seconds
            self.is_movable = False

    def find_fixed_end(self) -> float:
        """Return the time from which the waiter gets no seat or turn. A movable wait has none, because either would renew it."""
        return math.inf if self.is_movable else self.ends_at


class Waiter:
    """One acquire with a wait. It takes over the place of its acquire.

    Call `begin` first, `wait_for_permit` before each request, `note_refusal` after each answer that a key is held, and `end`
    however the acquire ends. `wait_for_permit` and `note_refusal` raise `NotAcquired` when the wait has failed.
    """

    def __init__(
        self, requester: Requester, holds: HoldRegistry, call: AcquireCall, wait_until: float
    ) -> None:
        self.deadline: Final = Deadline(call.options, wait_until)
        self.placed_at: float = -math.inf
        """The time at which the waiter has last left the queue for places. On a busy client, that may be long after its wait."""
        self._seated_until: float = NOT_WAITING
        """The time until which the next request may wait at the store."""
        self._admission = requester.admission
        self._clock = requester.clock
        self._holds = holds
        self._holder = call.holder
        self._keys = call.keys
        self._mode = call.options.mode
        self._state = State.ASKING
        self._seat_gate = self._admission.seats
        """The gate that has given the seat, in the state `SEATED`."""
        self._turn_planner = TurnPlanner(self._admission.long_turns)
        self._keys_to_join = sorted(set(call.keys))
        self._lines: list[Line] = []
        """The lines that the waiter has joined. If it is held back, then in the last one."""

    def begin(self, *, is_sent: bool) -> None:
        """Join the lines of the keys, and decide whether to wait at the store, ask without waiting, or wait in the client.

        `is_sent` says that a blocking caller has already sent its request, with its wait.
        """
        self._join_lines()
        position = self._find_position()
        seat_gate = self._find_free_seat(position)
        if is_sent:
            # The request is at the store, so it counts even beyond the limit.
            self._sit(seat_gate or self._admission.seats)
        elif seat_gate is not None and self._admission.has_few_seated():
            self._sit(seat_gate)
        elif seat_gate is not None or position is not Position.BEHIND_FRONT:
            # The key may be free, which a place is enough to find out.
            self._move(Event.ASKS_FIRST)
        elif len(self._keys) > 1:
            # It is behind a front, but another of its keys may be done, which ends the acquire at once.
            self._move(Event.ASKS_FIRST)
        else:
            self._move(Event.HELD_BACK)

    async def wait_for_permit(self) -> None:
        """Go through the states without a permit, if the waiter is in one. Each leads to a permit, or to a state further down."""
        # Only this line's refusal can spare the last try, even if the waiter goes on to join further lines.
        line = self._lines[-1]
        while self._state is State.IN_LINE:
            self._advance_in_line()
            if self._state is State.IN_LINE:
                await self._sleep_behind_front()
        if self._state is State.AWAITING_TURN:
            await self._wait_for_turn()
        if self._state is State.AWAITING_PLACE:
            await self._wait_for_place(line)

    def note_refusal(self, refusal: Response) -> None:
        """Give up the permit, or raise `NotAcquired` if `refusal` was still true when the caller's wait ended."""
        # A request that does not wait may have been decided as soon as it was sent. One that waits is refused when it ends.
        has_waited = self._state is not State.ASKING
        true_at = self._clock.now() if has_waited else refusal.sent_at
        self._lines[-1].note_refusal(LastRefusal(self._keys, self._mode, true_at, refusal))
        self.deadline.make_up_for_pause(self._admission)
        if true_at >= self.deadline.ends_at:
            raise self._build_timeout(refusal)
        self._turn_planner.note_refusal(refusal)
        self._move(Event.REFUSED)

    def find_wait_ends(self) -> WaitEnds:
        """Return the limits of the request that is admitted now."""
        return WaitEnds(self._seated_until, self.deadline.ends_at)

    def end(self, *, is_granted: bool) -> None:
        """Return the waiter's permit, and leave its lines."""
        self._change_state(State.ENDED)
        self._turn_planner.withdraw()
        for line in self._lines:
            if is_granted:
                line.note_grant(self._clock.now())
            self._admission.leave_line(line, self)

    def _build_timeout(self, refusal: Response) -> Exception:
        return error_from_response(replace(refusal, code="wait_timeout"), self._keys)

    # -- the three states without a permit

    def _advance_in_line(self) -> None:
        """Leave the state `IN_LINE`, unless the waiter is still behind a front and has time left."""
        self._join_lines()
        position = self._find_position()
        seat_gate = self._find_free_seat(position)
        now = self._clock.now()
        if now >= self.deadline.find_fixed_end():
            self._move(Event.WAIT_OVER)
        elif seat_gate is not None:
            self._sit(seat_gate)
        elif position is not Position.BEHIND_FRONT:
            self._move(Event.NO_SEAT)
        elif self.deadline.is_movable:
            self.deadline.count_from(self._find_last_movement())
            if now >= self.deadline.ends_at:
                self._move(Event.WAIT_OVER)

    async def _sleep_behind_front(self) -> None:
        """Sleep until the waiter may have reached the front or may skip it, but not beyond its deadline."""
        wakeup = Wakeup()
        self._lines[-1].set_wakeup(self, wakeup)
        group = WANTS_HOLDER_SEAT if self._may_skip() else self._holder
        self._admission.add_held_back(group, wakeup)
        try:
            async with self._timeout_at(self.deadline.ends_at):
                await wakeup.wait()
        except TimeoutError:
            return  # `_advance_in_line` decides whether the wait is over
        finally:
            self._admission.remove_held_back(group, wakeup)

    async def _wait_for_turn(self) -> None:
        """Queue for a turn. The waiter notices a seat that has become free only when its turn comes."""
        turns = self._admission.turns
        rank = self._turn_planner.choose_rank()
        try:
            async with self._timeout_at(self.deadline.find_fixed_end()):
                await turns.enter(rank)
        except TimeoutError:
            self._move(Event.WAIT_OVER)
            return
        if self.deadline.is_movable:
            self._admission.note_turns_moved(self._clock.now())
        self._join_lines()
        seat_gate = self._find_free_seat(self._find_position())
        if seat_gate is None:
            self._begin_turn()
        else:
            self._sit(seat_gate)
            turns.leave()

    async def _wait_for_place(self, line: Line) -> None:
        """Queue for a place. Raise if another waiter's refusal in `line` has meanwhile answered the last try (rule 4)."""
        await self._admission.places.enter(CONTINUING, self.deadline.ends_at)
        self._move(Event.GOT_PLACE)
        self.placed_at = self._clock.now()
        self.deadline.make_up_for_pause(self._admission)
        refusal = line.find_refusal(self._keys, self._mode, since=self.deadline.ends_at)
        if refusal is not None:
            raise self._build_timeout(refusal)

    def _timeout_at(self, time: float) -> AbstractAsyncContextManager[object]:
        return self._clock.timeout(time - self._clock.now())

    # -- changes of state

    def _move(self, event: Event) -> None:
        next_state = TRANSITIONS[self._state][event]
        if next_state is not self._state:
            self._change_state(next_state)

    def _change_state(self, next_state: State) -> None:
        """Return the permit of the current state, if it has one, and enter `next_state`."""
        if self._state is State.ASKING and next_state is State.IN_LINE:
            # Not at once, or a whole batch would pass through this one place into its lines, and stall the event loop.
            self._admission.places.leave_soon()
        elif self._state is State.ASKING:
            self._admission.places.leave()
        elif self._state is State.SEATED:
            self._admission.leave_seat(self._seat_gate)
        elif self._state is State.ON_TURN:
            self._turn_planner.end_turn()
            self._admission.leave_seat(self._admission.turns)
        self._state = next_state
        self._seated_until = NOT_WAITING

    def _sit(self, seat_gate: Gate) -> None:
        self._move(Event.GOT_SEAT)
        self._admission.take_seat(seat_gate)
        self._seat_gate = seat_gate
        self._turn_planner.withdraw()
        self.deadline.begin_at_store(self._clock.now())
        self._seated_until = self.deadline.ends_at

    def _begin_turn(self) -> None:
        self._admission.begin_turn()
        self._move(Event.GOT_TURN)
        now = self._clock.now()
        self.deadline.begin_at_store(now)
        turn_ends_at = now + self._turn_planner.begin_turn()
        self._seated_until = min(turn_ends_at, self.deadline.ends_at)

    # -- lines

    def _join_lines(self) -> None:
        """Join as many further lines as rule 3 allows."""
        front_length = self._admission.measure_front()
        while self._keys_to_join:
            if self._lines and not self._lines[-1].is_among_first(self, front_length):
                return
            key = self._keys_to_join.pop(0)
            self._lines.append(self._admission.join_line(key, self))

    def _find_position(self) -> Position:
        front_length = self._admission.measure_front()
        if not self._lines[-1].is_among_first(self, front_length):
            return Position.BEHIND_FRONT
        if front_length == 1:
            return Position.FIRST  # of its last line, which must have somebody at the store
        leads_all_lines = all(line.is_among_first(self, 1) for line in self._lines)
        return Position.FIRST if leads_all_lines else Position.IN_FRONT

    def _find_free_seat(self, position: Position) -> Gate | None:
        """Return the gate that has a seat for this waiter now, or None."""
        admission = self._admission
        if position is Position.FIRST and admission.seats.has_room():
            return admission.seats
        if position is Position.IN_FRONT:
            return admission.next_seats  # it has room, or the front would be only the first waiter
        if admission.holder_seats.has_room() and self._may_skip():
            return admission.holder_seats
        return None

    def _may_skip(self) -> bool:
        """Return whether the waiter may take a holder seat (rule 2)."""
        if self.deadline.is_movable and not self._admission.capacity.detects_deadlocks:
            return False  # it would gain nothing, and its wait would begin to run out at the store
        return self._holds.is_holding(self._holder)

    def _find_last_movement(self) -> float:
        """Return the time at which one of the waiter's lines, or the queue for turns, has last moved."""
        granted_at = max(line.granted_at for line in self._lines)
        return max(granted_at, self._admission.turns_moved_at)
