"""The retries of a request that is refused because its key is *crowded*: a node is still removing very many ended holds of it.

The refusal has the code `overloaded`, but it comes from the lock table, so the node is alive and serves other keys. Every other
node would answer the same. Treating it as an overload would let one key stop the whole client:

    time 0   600 calls ask for a crowded key; 256 of them get the places, and keep them while they retry
    time 1   a call for a free key queues for a place
    time 13  nothing has had a definite response, so the store counts as down, and that call raises `Unreachable`

So the request leaves its place while it backs off. The places then no longer bound the retries, and *permits* do that instead:

    refused --> a pause --> a permit --> a place --> the retry --> answered: the next request gets the permit at once
                   ^                                     |
                   +------ refused: keeps the permit during the pause

A retry that waits at the store for a holder gets no response, so it passes its permit on after a pause.

A request that has no permit shortly before its deadline makes a last try without one. So it fails only if its own key is still
crowded then, however many requests are ahead of it.

The same goes for every acquire while a SQL or Redis store pauses its grants, because releases and results must pass then.
"""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from holdfast.errors import Unreachable
from holdfast.runtime.background import start_task
from holdfast.runtime.clock import Clock
from holdfast.stores.connection.admission import CONTINUING, NEW, Admission
from holdfast.stores.connection.failures import RetryableFailure
from holdfast.stores.connection.open_tries import OpenTries

PAUSE_SECONDS_MIN: Final = 0.25
"""The shortest pause after a refused retry. Jitter makes it up to twice as long."""
LAST_TRY_SECONDS: Final = 1.0
"""The time for the response to a last try, unless that is more than a quarter of the client's `timeout`."""


class CrowdedKeyBackoff:
    """Paces the retries of one request for a crowded key. Call `end` however the request ends."""

    def __init__(
        self,
        admission: Admission,
        clock: Clock,
        draw: Callable[[], float],
        tries: OpenTries,
        *,
        has_place: bool,
    ) -> None:
        self._admission = admission
        self._clock = clock
        self._draw = draw
        self._tries = tries
        self._needs_place = has_place
        self._has_left_place = False
        self._has_permit = False
        self._permit_timer: asyncio.Task[None] | None = None

    async def wait_for_retry(self, refusal: RetryableFailure, give_up_at: float) -> float:
        """Block until the request may be sent again. Return the deadline for its further tries.

        That deadline is later than `give_up_at` only if the wait for a place has left too little time for a response.

        Raises:
            Unreachable: No time is left, or the store has stopped answering, and no try took effect.
            UnknownOutcome: The same, but a try may have taken effect.
        """
        admission, state = self._admission, self._tries.state
        self._stop_permit_timer()
        admission.note_answer(self._clock.now())
        if refusal.is_paused:
            admission.note_pause(self._clock.now(), refusal.retry_after or 0.0)
        state.record_failure(refusal)
        while self._tries:  # nobody would read their responses, and the retry learns their outcome
            self._tries.cancel_oldest()
        response_seconds = min(LAST_TRY_SECONDS, admission.timeout / 4)
        last_try_at = give_up_at - response_seconds
        if self._clock.now() >= last_try_at:
            raise state.build_error()
        self._leave_place()
        await self._pause(refusal, last_try_at)
        try:
            await self._queue_for_permit(last_try_at)
            await self._queue_for_place(timeout_from=give_up_at - admission.timeout)
        except Unreachable as error:  # the admission says "not sent", which is untrue of a retry
            raise state.build_error() from error
        if self._has_permit and not self._needs_place:
            self._permit_timer = start_task(self._leave_permit_after_pause(), "permit")
        return max(give_up_at, self._clock.now() + response_seconds)

    def end(self) -> None:
        """Pass the permit on. If the request has left its place, take one even beyond the limit, because its caller frees one."""
        self._stop_permit_timer()
        self._leave_permit()
        if self._has_left_place:
            self._admission.places.enter_now()
            self._has_left_place = False

    async def _pause(self, refusal: RetryableFailure, last_try_at: float) -> None:
        seconds = refusal.retry_after or 0.0
        if self._has_permit:
            seconds = max(seconds, PAUSE_SECONDS_MIN * (1 + self._draw()))
        await self._clock.sleep_until(min(self._clock.now() + seconds, last_try_at))

    async def _queue_for_permit(self, last_try_at: float) -> None:
        self._leave_permit()
        with contextlib.suppress(TimeoutError):  # the last try needs no permit
            async with self._clock.timeout(last_try_at - self._clock.now()):
                await self._admission.crowded_key_permits.enter()
                self._has_permit = True

    async def _leave_permit_after_pause(self) -> None:
        await self._clock.sleep_until(self._clock.now() + PAUSE_SECONDS_MIN)
        self._leave_permit()

    def _stop_permit_timer(self) -> None:
        if self._permit_timer is not None:
            self._permit_timer.cancel()
            self._permit_timer = None

    def _leave_permit(self) -> None:
        if self._has_permit:
            self._has_permit = False
            self._admission.crowded_key_permits.leave()

    async def _queue_for_place(self, timeout_from: float) -> None:
        if self._has_left_place:
            # Last tries can be as many as the calls of a batch, so they must not go ahead of new calls.
            rank = CONTINUING if self._has_permit else NEW
            await self._admission.places.enter(rank, timeout_from)
            self._has_left_place = False

    def _leave_place(self) -> None:
        if self._needs_place:
            self._has_left_place = True
            self._admission.places.leave()
