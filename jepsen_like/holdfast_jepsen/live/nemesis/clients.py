"""The base nemesis of live runs, which pauses and kills client processes and delegates server faults to the given functions.

A fault is counted in `fired` only if its effect was observed, for example if Linux reports the paused process as stopped.
"""

from __future__ import annotations

import asyncio
import functools
from dataclasses import replace
from signal import SIGCONT, SIGSTOP
from typing import TYPE_CHECKING

from holdfast_jepsen.history.violations import (
    Violation,
)
from holdfast_jepsen.live.processes import is_stopped
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.units import SECOND

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from holdfast_jepsen.live.client_pool import ClientPool
    from holdfast_jepsen.live.verdict import LiveResult
    from holdfast_jepsen.nemesis.schedule import Fault

    ServerFault = Callable[[Fault, Callable[[str], None]], Awaitable[bool]]
    """Injects a server fault for its whole duration, reports its actions to the callback, and returns whether it had an effect."""

    Action = Callable[[Fault, Rng], Awaitable[bool]]
    """Injects a fault for its whole duration, and returns whether it had an effect."""

RETRIES_MAX = 3
"""How often a kind of fault that has had no effect is injected again, before the run counts as unknown."""


class ClientNemesis:
    """A nemesis that injects client faults. It records its actions, their effects and the violations that it sees in `result`."""

    def __init__(
        self,
        clients: ClientPool,
        result: LiveResult,
        say: Callable[[str], None],
        now: Callable[[], int],
    ) -> None:
        self.result = result
        self.clients = clients
        self._say = say
        self._now = now
        self._actions: dict[str, Action] = {
            "pause-client": self._pause_client,
            "crash-client": self._crash_client,
        }

    def add_server_fault(self, kind: str, disturb: ServerFault) -> None:
        """Add a kind of fault that `disturb` injects into a server such as Redis."""
        self._actions[kind] = lambda f, _: disturb(f, functools.partial(self.record_action, f))

    async def inject(self, fault: Fault) -> None:
        """Inject one fault, wait until it has ended, and record whether it had an effect."""
        length = f" for {fault.duration / SECOND:.1f} s" if fault.duration else ""
        self._say(f"{fault.kind}{length}")
        begun = self._now()
        if await self._actions[fault.kind](fault, Rng(fault.draw)):
            self.result.fired[fault.kind] += 1
        else:
            self.result.acts.append((fault, begun, "without effect"))

    async def retry_missed(self, faults: Sequence[Fault], begin: int) -> None:
        """Retry each kind in `faults` that has had no effect, with new targets and start times relative to `begin`."""
        for kind, fault in {each.kind: each for each in faults}.items():
            for attempt in range(1, RETRIES_MAX + 1):
                if self.result.fired[kind] or self.result.violations:
                    break
                await self.inject(replace(fault, at=self._now() - begin, draw=fault.draw + attempt))

    def record_action(self, fault: Fault, what: str) -> None:
        """Record a timestamped description of one action of a fault, for the report."""
        self.result.acts.append((fault, self._now(), what))

    def _report(self, violation: str) -> None:
        self.result.violations.append(Violation(violation, self._now()))

    async def heal(self) -> None:
        """Undo all remaining faults. This base class has none, because client faults end by themselves."""

    def check_exits(self) -> None:
        """Do nothing. Subclasses record servers that exited unexpectedly here; client exits are recorded by `ClientPool`."""

    async def _pause_client(self, fault: Fault, rng: Rng) -> bool:
        place = rng.below(self.clients.count)
        self.record_action(fault, f"SIGSTOP the client at place {place + 1}")
        stopped = await is_stopped(self.clients.signal(place, SIGSTOP))
        await asyncio.sleep(fault.duration / SECOND)
        self.clients.signal(place, SIGCONT)
        return stopped

    async def _crash_client(self, fault: Fault, rng: Rng) -> bool:
        place = rng.below(self.clients.count)
        self.record_action(fault, f"kill -9 the client at place {place + 1}")
        return await self.clients.replace(place)
