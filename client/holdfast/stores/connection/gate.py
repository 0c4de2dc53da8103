"""`Gate`, a counting semaphore whose queue has ranks and starves nobody, and `Wakeup`, a signal that is built on it."""

import asyncio
import heapq
import itertools
import math
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

OLDEST_EVERY: Final = 8
"""One permit in so many goes to the oldest caller. The others suffice to finish payments faster than new ones begin."""

_arrivals: Final = itertools.count()
hand_overs: Final = [0]
"""The number of permits that queued callers of this process have got. A virtual clock must not advance while it grows."""

Ticket = asyncio.Future[None]
"""What a queued caller awaits. The gate resolves it when the caller has its permit."""


class _RankedTicket(NamedTuple):
    rank: float
    arrival: int
    ticket: Ticket


class Gate:
    """A fixed number of permits, and a queue of the callers that wait for one.

    A caller takes a permit with `try_enter`, `enter_now` or `enter`, and returns it exactly once with one of the `leave` methods.

    A returned permit goes to the queued caller with the lowest rank, and among equal ranks to the earliest. But every
    `OLDEST_EVERY`th permit that is handed to the queue goes to the oldest caller, whatever its rank.
    """

    def __init__(self, permits: int) -> None:
        self._free = permits
        self._admitted = 0
        """The number of permits that were handed to queued callers."""
        self.queued: Final[OrderedDict[Ticket, float]] = OrderedDict()
        """The queued callers in order of arrival, each with its `patient_until`. Others may only read it."""
        self._by_rank: list[_RankedTicket] = []
        """The same callers as a heap. It may still have tickets that have left the queue, which are skipped."""

    @property
    def free(self) -> int:
        """The number of free permits. It is negative while `enter_now` has exceeded the limit."""
        return self._free

    def has_room(self) -> bool:
        """Return whether a permit is free."""
        return self._free > 0

    def try_enter(self) -> bool:
        """Take a permit if one is free, and return whether the caller has it."""
        if self._free <= 0:
            return False
        self._free -= 1
        return True

    def enter_now(self) -> None:
        """Take a permit even beyond the limit. Nobody else enters until the gate is below its limit again."""
        self._free -= 1

    async def enter(self, rank: float = 0.0, patient_until: float = math.inf) -> None:
        """Take a permit, and queue for one if necessary. If this raises, the caller has no permit.

        `patient_until` is no timeout. It is the time until which the caller wants to wait even for a silent store; see `fail`.
        """
        if self.try_enter():
            return
        ticket = asyncio.get_running_loop().create_future()
        self.queued[ticket] = patient_until
        heapq.heappush(self._by_rank, _RankedTicket(rank, next(_arrivals), ticket))
        try:
            await ticket
        except BaseException:
            if _has_permit(ticket):  # the cancellation came just after the permit
                self.leave()
            raise
        finally:
            self._remove_from_queue(ticket)

    def leave(self) -> None:
        """Return a permit, which goes to a queued caller if there is one."""
        self._free += 1
        if self.queued:
            self._admit_queued()

    def leave_soon(self) -> None:
        """Return a permit in the next iteration of the event loop.

        This is for a caller that may not have been suspended since it entered. If such callers left at once, a burst of
        100,000 would pass the gate within one iteration, and keep the loop from renewing the lease.
        """
        asyncio.get_running_loop().call_soon(self.leave)

    def leave_to_reenter(self) -> None:
        """Return a permit, but leave it free, so that the caller can take it again before it is next suspended.

        If the caller does not, the queue gets the permit in the next iteration of the event loop.
        """
        self._free += 1
        asyncio.get_running_loop().call_soon(self._admit_queued)

    def fail(self, build_error: Callable[[], Exception], ended_by: float = math.inf) -> None:
        """Raise an error in each queued caller whose `patient_until` is at most `ended_by`: by default, in all of them."""
        for ticket, patient_until in self.queued.items():
            if patient_until <= ended_by and _is_awaited(ticket):
                ticket.set_exception(build_error())

    def _admit_queued(self) -> None:
        """Hand all free permits to queued callers."""
        while self.queued and self._free > 0:
            ticket = self._pop_next_ticket()
            if _is_awaited(ticket):
                self._free -= 1
                self._admitted += 1
                hand_overs[0] += 1
                ticket.set_result(None)

    def _pop_next_ticket(self) -> Ticket:
        """Remove the caller that is served next from the queue, which must not be empty."""
        is_for_oldest = (self._admitted + 1) % OLDEST_EVERY == 0
        if is_for_oldest:
            ticket = next(iter(self.queued))
        else:
            ticket = heapq.heappop(self._by_rank).ticket
            while ticket not in self.queued:
                ticket = heapq.heappop(self._by_rank).ticket
        del self.queued[ticket]
        return ticket

    def _remove_from_queue(self, ticket: Ticket) -> None:
        self.queued.pop(ticket, None)
        is_heap_mostly_stale = len(self._by_rank) > 2 * len(self.queued)
        if is_heap_mostly_stale:
            # A sorted list is a heap.
            self._by_rank = sorted(each for each in self._by_rank if each.ticket in self.queued)


class Wakeup:
    """A signal that ends one sleep of one task. Unlike an `asyncio.Event`, it can fail, and it counts in `hand_overs`."""

    def __init__(self) -> None:
        self._closed_gate = Gate(permits=0)

    def wait(self) -> Awaitable[None]:
        """Sleep until `wake` or `fail` is called."""
        return self._closed_gate.enter()

    def wake(self) -> None:
        """End the sleep. This has no effect if the sleep is over."""
        self._closed_gate.leave()

    def fail(self, build_error: Callable[[], Exception]) -> None:
        """End the sleep with an error."""
        self._closed_gate.fail(build_error)


def _is_awaited(ticket: Ticket) -> bool:
    return not ticket.done() and not ticket.get_loop().is_closed()


def _has_permit(ticket: Ticket) -> bool:
    return ticket.done() and not ticket.cancelled() and ticket.exception() is None
