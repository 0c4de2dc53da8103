"""The console's calls to its store, with bounds on their work and their waiting.

Invariants:
* Calls take turns, so all tabs together keep one connection busy at most.
* Equal polls share one answer for `REUSE_SECONDS`, so further tabs on the same screen add no work. A change ends that sharing.
* A change is tried once, and its error says whether it may have taken effect. The page can repeat it, because it names its token.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from holdfast.cli.store_console.naming import name_store
from holdfast.errors import Unsuitable
from holdfast.protocol.decoding import decode_problem
from holdfast.protocol.problems import Problem
from holdfast.protocol.requests import StatusBody
from holdfast.results.parsing import parse_pause
from holdfast.stores.address import create_store_transport
from holdfast.stores.base import Refusal
from holdfast.stores.capabilities import SQL_STORES
from holdfast.stores.connection.transport import NoResponse, NotSent
from holdfast.wire import Code

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping

    from holdfast.cli.store_console.existence import ExistenceCheck
    from holdfast.protocol.requests import Request
    from holdfast.results.locks import GrantPause
    from holdfast.runtime.clock import Clock
    from holdfast.stores.connection.transport import Response
    from holdfast.stores.store_address import StoreAddress

CALL_SECONDS: Final = 5.0
"""How long the store may take for one call, and for the check that it exists."""
TURN_SECONDS: Final = 5.0
"""How long a call may wait for its turn."""
WAITING_MAX: Final = 64
"""The calls that may wait for their turn. A browser sends six at once."""
REUSE_SECONDS: Final = 1.0
"""How long an answer serves equal polls: half of the page's shortest interval, so a single tab always gets a new one."""


class StoreUnavailable(Exception):
    """The store has not served a call, which had no effect."""


class StoreMissing(StoreUnavailable):
    """The address leads to no SQL store, or to one that lacks tables."""


class StoreCalls:
    """The console's connection to a store.

    Attributes:
        name: The store's address without credentials.
        kind: The kind of store, such as `postgresql`.
        has_records: Whether the store has closed keys and verification periods.
    """

    def __init__(self, address: StoreAddress, clock: Clock) -> None:
        """Prepare the calls without connecting."""
        self.name: Final = name_store(address)
        self.kind: Final = address.capabilities.store
        self.has_records: Final = self.kind in SQL_STORES
        address = replace(address, shown=self.name)  # the store's errors quote it
        self._clock = clock
        self._transport = create_store_transport(address, clock, random.SystemRandom().random)
        self._existence = _create_existence_check(address) if self.has_records else None
        self._turn = asyncio.Lock()
        self._waiting = 0
        self._recent: dict[Request, tuple[float, Mapping[str, Any]]] = {}
        """For each recent poll, the time until which its answer is reused, and that answer."""

    async def read(self, request: Request, *, may_reuse: bool = True) -> Mapping[str, Any]:
        """Return the store's answer to a read. With `may_reuse`, it can be a recent one, which the caller must not modify.

        Raises:
            StoreUnavailable: The store is down, slow or missing.
            Problem: The request is invalid.
        """
        if may_reuse and (answer := self._find_recent(request)) is not None:
            return answer
        async with self._take_turn():
            if may_reuse and (answer := self._find_recent(request)) is not None:
                return answer
            try:
                answer = await self._send(request)
            except NoResponse as error:
                raise StoreUnavailable(str(error)) from error
            if may_reuse:
                self._recent[request] = self._clock.now() + REUSE_SECONDS, answer
            return answer

    async def read_pause(self) -> GrantPause | None:
        """Return the running pause. Its remaining time counts from now, even if the answer is reused. Raises as `read` does."""
        request = StatusBody()
        pause = parse_pause(await self.read(request))
        if pause is None:
            return None
        answered_at = self._recent[request][0] - REUSE_SECONDS
        remaining = pause.remaining - (self._clock.now() - answered_at)
        return replace(pause, remaining=remaining) if remaining > 0 else None

    async def change(self, request: Request) -> Mapping[str, Any]:
        """Try a change once, and return the store's answer.

        Raises:
            NoResponse: The change may have taken effect.
            StoreUnavailable: It had no effect, because the store is down, slow or missing.
            Problem: The store has refused it.
        """
        async with self._take_turn():
            self._recent.clear()
            return await self._send(request)

    async def aclose(self) -> None:
        """Close the connections."""
        if self._existence is not None:
            self._existence.close()
        await self._transport.aclose()

    def _find_recent(self, request: Request) -> Mapping[str, Any] | None:
        now = self._clock.now()
        self._recent = {each: kept for each, kept in self._recent.items() if kept[0] > now}
        return self._recent[request][1] if request in self._recent else None

    @contextlib.asynccontextmanager
    async def _take_turn(self) -> AsyncIterator[None]:
        if self._waiting >= WAITING_MAX:
            raise StoreUnavailable(f"{WAITING_MAX} calls wait for {self.name}; close some tabs")
        self._waiting += 1
        try:
            async with self._clock.timeout(TURN_SECONDS):
                await self._turn.acquire()
        except TimeoutError as error:
            raise StoreUnavailable(f"{self.name} has not answered the earlier calls") from error
        finally:
            self._waiting -= 1
        try:
            yield
        finally:
            self._turn.release()

    async def _send(self, request: Request) -> Mapping[str, Any]:
        await self._require_store()
        try:
            response = await self._transport.send_once(self.name, request, seconds=CALL_SECONDS)
        except (NotSent, Unsuitable) as error:
            raise StoreUnavailable(str(error)) from error
        return _unwrap(response)

    async def _require_store(self) -> None:
        if self._existence is None:
            return
        try:
            async with self._clock.timeout(CALL_SECONDS):
                absence = await self._existence.describe_absence()
        except TimeoutError as error:
            raise StoreUnavailable(
                f"{self.name} did not respond within {CALL_SECONDS:g} s"
            ) from error
        except (NotSent, NoResponse, Refusal, Unsuitable) as error:
            raise StoreUnavailable(str(error)) from error
        if absence is not None:
            raise StoreMissing(absence)


def _create_existence_check(address: StoreAddress) -> ExistenceCheck:
    from holdfast.cli.store_console.existence import ExistenceCheck  # it needs SQLAlchemy

    return ExistenceCheck(address)


def _unwrap(response: Response) -> Mapping[str, Any]:
    if response.code is None:
        return response.body
    problem = decode_problem(response.body)
    detail = problem.detail or response.code
    if response.code == Code.OVERLOADED:
        raise StoreUnavailable(detail)
    raise Problem(Code(response.code), detail, field=problem.field)
