"""The length of turns. A *turn* is a wait at the store for a limited time, for a waiter that finds all seats taken.

A turn is short at first. But a waiter loses its position in the store's queue when its turn ends, so short turns alone would
never get a key that other clients keep busy:

    time 0  a turn of 1 s begins; the key has a holder, and three waiters of other clients are ahead
    time 1  the turn ends with a refusal that names a newer holder: the queue moves, but the turn was too short
    time 2  the next turn lasts 4 s, and if that is too short as well, the one after it lasts 16 s

If the holder stays the same, a longer turn would not help, so the length stays. At most half of a client's turns are long,
so the other half are passed on every `TURN_SECONDS`. A waiter takes short turns until it may have its long one.
"""

from collections import OrderedDict
from itertools import islice
from typing import Final

from holdfast.protocol.decoding import decode_problem
from holdfast.stores.connection.transport import Response

TURN_SECONDS: float = 1.0
"""The length of a short turn."""
TURN_GROWTH: Final = 4

FIRST_TURN: Final = 0.0
"""The rank, in the queue for turns, of a waiter that has had none. It goes ahead of `LATER_TURN`."""
LATER_TURN: Final = 1.0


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


class TurnPlanner:
    """Chooses the rank and the length of one waiter's turns."""

    def __init__(self, long_turns: LongTurns) -> None:
        self._long_turns = long_turns
        self._wanted_seconds = TURN_SECONDS
        self._last_seconds = 0.0
        """The length of the latest turn, or 0 before the first."""
        self._holder_token: int | None = None
        """The fencing token of the newest holder that a refusal has named. A later holder has a higher token."""

    def choose_rank(self) -> float:
        """Return the waiter's rank in the queue for turns."""
        return LATER_TURN if self._last_seconds > 0 else FIRST_TURN

    def begin_turn(self) -> float:
        """Return the length of the turn that begins now."""
        wants_long_turn = self._wanted_seconds > TURN_SECONDS
        if wants_long_turn and self._long_turns.request(self):
            self._last_seconds = self._wanted_seconds
        else:
            self._last_seconds = TURN_SECONDS
        return self._last_seconds

    def end_turn(self) -> None:
        """Pass a long turn on. After a short one, the waiter keeps its position in the queue for long turns."""
        if self._last_seconds > TURN_SECONDS:
            self._long_turns.leave(self)

    def withdraw(self) -> None:
        """Leave the queue for long turns, because the waiter has a seat or has ended."""
        self._long_turns.leave(self)

    def note_refusal(self, refusal: Response) -> None:
        """Want a longer turn if `refusal` names a newer holder than the previous refusal did."""
        holders = decode_problem(refusal.body).holders or ()
        token = max((each.token for each in holders), default=0)
        if token == 0:
            return
        if self._holder_token is not None and token > self._holder_token:
            # A short turn that stood in for a long one does not show that the long one is too short.
            self._wanted_seconds = max(self._wanted_seconds, TURN_GROWTH * self._last_seconds)
        self._holder_token = token
