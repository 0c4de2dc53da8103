"""Sends requests as the HTTP guide says under "Retries and failover" and "Waiting", and records them.

The network holds back some first copies of an acquire, as a paused node or a proxy does:

    time 0   the first copy is held back, and the worker times out
    time 1   the retry on the next node is refused, or the worker gives up and cancels
    time 2   the first copy arrives; only the `FinalAnswerChecker` sees its response
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Any, Final

from holdfast.stores.connection.transport import NoResponse, NotSent, Response
from holdfast.wire import MS_PER_SECOND
from holdfast_jepsen.sim.checker.final_answers import is_final
from holdfast_jepsen.units import SECOND
from holdfast_jepsen.workload.recorder import ACQUIRE

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from holdfast.protocol.requests import Request
    from holdfast_jepsen.sim.checker.final_answers import FinalAnswerChecker
    from holdfast_jepsen.sim.client import SimClient
    from holdfast_jepsen.workload.recorder import TryOutcome

BACKOFF_SECONDS: Final = (0.02, 0.4)
"""The first and the longest pause after a try with an unknown outcome."""
HELD_BACK_SHARE: Final = 0.25
HELD_BACK_SECONDS_MAX: Final = 1.5
"""The longest time by which a copy that is held back outlasts its sender's timeout."""
REPEAT_SECONDS: Final = 0.3
"""The interval at which a long wait is repeated. As in the guide, it is a third of `wait_ms`."""
LONG_WAIT_MS: Final = 900


class Caller:
    """The connection of one worker process to the cluster. Times are seconds on the process's clock."""

    def __init__(self, client: SimClient, checker: FinalAnswerChecker) -> None:
        self.client = client
        self.clock = client.clock
        self.rng = client.rng
        self.timeout = client.mix.timeout_ns / SECOND / client.mix.pace
        self._checker = checker
        self._place = client.rng.below(len(client.endpoints))

    def draw_ms(self, bounds: tuple[int, int]) -> int:
        """Return a random duration on the process's clock, from a range of the workload's parameters."""
        return self.rng.between(*bounds) // self.client.mix.pace

    async def sleep(self, seconds: float) -> None:
        """Sleep for `seconds` on the process's clock."""
        await self.clock.sleep_until(self.clock.now() + seconds)

    def start(self, work: Coroutine[Any, Any, object]) -> asyncio.Task[object]:
        """Run `work` in the background. An exception from it ends the run."""
        task = asyncio.create_task(work)
        task.add_done_callback(self.client.raise_task_error)
        return task

    async def call(
        self,
        request: Request,
        *,
        give_up_at: float,
        seconds: float | None = None,
        repeat_until: float = 0.0,
    ) -> Response | None:
        """Retry a request on one node after another. Return its final answer, or None if the outcome is unknown at `give_up_at`.

        `seconds` is the timeout of each try. Until `repeat_until`, a request that is still open is repeated on the next node,
        which prolongs its wait.
        """
        seconds = seconds or self.timeout + getattr(request, "wait_ms", 0) / MS_PER_SECOND
        outcomes: asyncio.Queue[tuple[int, TryOutcome]] = asyncio.Queue()
        tries: list[asyncio.Task[object]] = []
        recordings: dict[int, Callable[[TryOutcome], None]] = {}
        send_at, backoff = self.clock.now(), BACKOFF_SECONDS[0]

        async def send(number: int, endpoint: str) -> None:
            outcomes.put_nowait((number, await self._send(endpoint, request, seconds, number)))

        try:
            while (now := self.clock.now()) < give_up_at:
                if now >= send_at and outcomes.empty():
                    endpoint = self._choose_endpoint(is_retry=bool(tries))
                    recordings[len(tries)] = self.client.recorder.begin_try(endpoint, request)
                    tries.append(self.start(send(len(tries), endpoint)))
                    send_at = now + REPEAT_SECONDS if now < repeat_until else give_up_at
                try:
                    async with self.clock.timeout(min(send_at, give_up_at) - now + 1e-6):
                        number, outcome = await outcomes.get()
                except TimeoutError:
                    continue
                pause_ms = outcome.body.get("retry_after_ms") if type(outcome) is Response else None
                recordings.pop(number)(outcome if pause_ms is None else NotSent("refused for now"))
                if isinstance(outcome, Response) and is_final(outcome):
                    return outcome
                if number == len(tries) - 1:  # the 504 of a repeated request is ignored
                    pause = backoff if pause_ms is None else pause_ms / MS_PER_SECOND
                    send_at = self.clock.now() + pause
                    backoff = min(2 * backoff, BACKOFF_SECONDS[1])
            return None
        finally:
            for number, finish in recordings.items():
                tries[number].cancel()
                finish(None)

    def _choose_endpoint(self, *, is_retry: bool) -> str:
        self._place += is_retry
        return self.client.endpoints[self._place % len(self.client.endpoints)]

    async def _send(
        self, endpoint: str, request: Request, seconds: float, number: int
    ) -> Response | NoResponse | NotSent:
        self._checker.record_request(request)
        try:
            if type(request) is ACQUIRE and number == 0 and self.rng.chance(HELD_BACK_SHARE):
                self.start(self._deliver_late(endpoint, request, seconds))
                await self.sleep(seconds)
                return NoResponse("the request is held back")
            return await self._exchange(endpoint, request, seconds)
        except (NoResponse, NotSent) as error:
            return error

    async def _deliver_late(self, endpoint: str, request: Request, seconds: float) -> None:
        await self.sleep(seconds + self.rng.uniform(0, HELD_BACK_SECONDS_MAX))
        with contextlib.suppress(NoResponse, NotSent):  # nobody waits for this copy
            await self._exchange(endpoint, request, seconds)

    async def _exchange(self, endpoint: str, request: Request, seconds: float) -> Response:
        response = await self.client.transport.send_once(endpoint, request, seconds=seconds)
        self._checker.record_response(request, response)
        return response
