"""The fault `force`: an operator force-releases random holds in a store.

A request names one token, but may end more holds: all readers of the key. Which holds these are is known only from the clients'
histories, so the forces are added to the history after the run. Any other hold that a force ends is a violation.
"""

from __future__ import annotations

import asyncio
import math
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from holdfast.stores.base import session_ref
from holdfast.stores.connection.transport import NoResponse, NotSent
from holdfast.wire import Code
from holdfast_jepsen.history import Operation
from holdfast_jepsen.raw_calls import raw_call
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.units import SECOND
from holdfast_jepsen.workload.recorder import describe_holder

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.stores.connection.transport import Transport
    from holdfast_jepsen.history import History
    from holdfast_jepsen.nemesis.schedule import Fault

FORCE: Final = "force"
NAME: Final = "operator"
PAUSE_SECONDS: Final = 0.1
TIMEOUT_SECONDS: Final = 5.0
OVERTIME_NS: Final = 10 * SECOND
"""How much longer a fault goes on while it has forced nothing, because the server may be down for all of its duration."""


@dataclass(slots=True)
class Force:
    """One forced release, and the tokens that its response lists."""

    operation: Operation
    released: tuple[int, ...] = ()


class Operator:
    """Force-releases holds of `keys`. It never retries, because the response to a retry need not list all ended holds."""

    def __init__(self, transport: Transport, keys: tuple[str, ...], now: Callable[[], int]) -> None:
        self._transport = transport
        self._keys = keys
        self._now = now
        self._turn = asyncio.Lock()
        """Keeps overlapping faults from forcing the same hold, which would succeed twice."""
        self.forces: list[Force] = []

    async def force_holds(self, fault: Fault, note: Callable[[str], None]) -> bool:
        """Force one hold after another for the duration of `fault`, and return whether any has ended."""
        rng = Rng(fault.draw)
        end = self._now() + fault.duration
        count = 0
        while self._now() < end + (0 if count else OVERTIME_NS):
            try:
                async with self._turn:
                    count += await self._force_one(rng)
            except (NotSent, NoResponse) as error:
                note(f"the operator got no response: {error}")
            await asyncio.sleep(PAUSE_SECONDS)
        note(f"the operator has force-released {count} holds")
        return count > 0

    async def _force_one(self, rng: Rng) -> int:
        """Force a random holder of a random key, and return the number of holds that have certainly ended."""
        key = rng.choice(self._keys)
        lock = await raw_call(self._transport, "", "/locks/read", {"key": key}, TIMEOUT_SECONDS)
        if not lock.body.get("holders"):
            return 0
        seen = describe_holder(rng.choice(lock.body["holders"]), session_ref)
        operation = Operation(
            NAME, "force", (key,), seen.session, self._now(), None, "unknown", seen.token, (seen,)
        )
        force = Force(operation)
        self.forces.append(force)
        body = {"key": key, "token": seen.token, "reason": "it hangs", "operator": NAME}
        response = await raw_call(
            self._transport, "", "/locks/force-release", body, TIMEOUT_SECONDS
        )
        if "released" in response.body:
            operation.result = "ok"
            operation.returned = self._now()
            force.released = tuple(response.body["released"])
        elif response.body["code"] == Code.NOT_HELD:
            self.forces.remove(force)
        return len(force.released)


def add_to_history(history: History, forces: list[Force]) -> None:
    """Add an operation for each hold that one of `forces` has ended, or may have ended."""
    grants = {each.token: each for each in history.grants()}
    added = []
    for force in forces:
        asked = force.operation
        [seen] = asked.holders
        possible = replace(asked, holders=(), result="unknown", returned=None)
        tokens = {asked.token}
        if seen.shared and not seen.limit:
            tokens |= set(force.released) or _find_fellow_readers(history, asked)
        for token in sorted(tokens):
            if token in force.released and token in grants:
                added.append(replace(asked, holders=(), token=token, keys=grants[token].keys))
            else:
                added.append(replace(possible, token=token))
    history.operations = sorted(history.operations + added, key=lambda each: each.called)
    history.end_force_released_beliefs()


def _find_fellow_readers(history: History, force: Operation) -> set[int]:
    """Return the tokens that may have shared the key with the forced reader: those between the same two writers."""
    [key] = force.keys
    grants = [each for each in history.grants() if key in each.keys]
    writers = [each.token for each in grants if not each.shared]
    before = max((token for token in writers if token < force.token), default=0)
    after = min((token for token in writers if token > force.token), default=math.inf)
    tokens = {each.token for each in grants}
    for operation in history.operations:
        if key in operation.keys:
            tokens.update(each.token for each in operation.holders)
    return {token for token in tokens if before < token < after}
