"""The base nemesis of live runs, which pauses and kills client processes and delegates server faults to the given functions.

A fault is counted in `fired` only if its effect was observed, for example if Linux reports the paused process as stopped.
"""

from __future__ import annotations

import asyncio
import functools
from collections import Counter
from dataclasses import replace
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING

from holdfast_jepsen.history.violations import (
    Violation,
)
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.units import SECOND

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping, Sequence

    from holdfast_jepsen.live.client_pool import ClientPool
    from holdfast_jepsen.live.verdict import DamageReport
    from holdfast_jepsen.nemesis.schedule import Fault

    ServerFault = Callable[[Fault, Callable[[str], None]], Awaitable[bool]]
    """Injects a server fault for its whole duration, reports its actions to the callback, and returns whether it had an effect."""

    Action = Callable[[Fault, Rng], Awaitable[bool]]
    """Injects a fault for its whole duration, and returns whether it had an effect."""

SIGSTOP_TIMEOUT_SECONDS = 1.0
"""The time for SIGSTOP to take effect."""
RETRIES_MAX = 3
"""How often a kind of fault that has had no effect is injected again, before the run counts as unknown."""
NO_SERVER_FAULTS: Mapping[str, ServerFault] = MappingProxyType({})


class ClientNemesis:
    """A nemesis that injects client faults, and records which faults had an effect."""

    def __init__(
        self,
        clients: ClientPool,
        say: Callable[[str], None],
        now: Callable[[], int],
        servers: Mapping[str, ServerFault] = NO_SERVER_FAULTS,
    ) -> None:
        """Create the nemesis. `servers` maps extra fault kinds to functions that inject them into a server such as Redis."""
        self.fired: Counter[str] = Counter()
        self.failures: list[str] = []
        """Violations that the nemesis observed: server behaviour that no injected fault explains."""
        self.acts: list[tuple[Fault, int, str]] = []
        """The nemesis's actions for the report, as (fault, nanoseconds since the run began, description)."""
        self._clients = clients
        self._say = say
        self._now = now
        self._actions: dict[str, Action] = {
            "pause-client": self._pause_client,
            "crash-client": self._crash_client,
        }
        self._actions |= {kind: self._on_server(disturb) for kind, disturb in servers.items()}

    def _on_server(self, disturb: ServerFault) -> Action:
        return lambda fault, _: disturb(fault, functools.partial(self.record_action, fault))

    async def inject(self, fault: Fault) -> None:
        """Inject one fault, wait until it has ended, and record whether it had an effect."""
        length = f" for {fault.duration / SECOND:.1f} s" if fault.duration else ""
        self._say(f"{fault.kind}{length}")
        begun = self._now()
        if await self._actions[fault.kind](fault, Rng(fault.draw)):
            self.fired[fault.kind] += 1
        else:
            self.acts.append((fault, begun, "without effect"))

    async def retry_missed(self, faults: Sequence[Fault], begin: int) -> list[Fault]:
        """Inject each kind of fault in `faults` that has had no effect again, with new targets.

        Return the repeated faults, with start times relative to `begin`.
        """
        repeats = []
        for kind, fault in {each.kind: each for each in faults}.items():
            for attempt in range(1, RETRIES_MAX + 1):
                if self.fired[kind] or self.failures:
                    break
                repeats.append(replace(fault, at=self._now() - begin, draw=fault.draw + attempt))
                await self.inject(repeats[-1])
        return repeats

    def record_action(self, fault: Fault, what: str) -> None:
        """Record a timestamped description of one action of a fault, for the report."""
        self.acts.append((fault, self._now(), what))

    def _report(self, violation: str) -> None:
        self.failures.append(Violation(violation, self._now()))

    async def heal(self) -> None:
        """Undo all remaining faults. This base class has none, because client faults end by themselves."""

    def check_exits(self) -> None:
        """Do nothing. Subclasses record servers that exited unexpectedly here; client exits are recorded by `ClientPool`."""

    async def audit_damage(self) -> DamageReport | None:
        """Return None instead of a damage report, because this base class damages no files."""
        return None

    async def _pause_client(self, fault: Fault, rng: Rng) -> bool:
        place = rng.below(self._clients.count)
        self.record_action(fault, f"SIGSTOP the client at place {place + 1}")
        stopped = await is_stopped(self._clients.pause(place))
        await asyncio.sleep(fault.duration / SECOND)
        self._clients.resume(place)
        return stopped

    async def _crash_client(self, fault: Fault, rng: Rng) -> bool:
        place = rng.below(self._clients.count)
        self.record_action(fault, f"kill -9 the client at place {place + 1}")
        return await self._clients.replace(place)


async def is_stopped(pid: int) -> bool:
    """Return whether the kernel reports the process as stopped within `SIGSTOP_TIMEOUT_SECONDS`."""
    loop = asyncio.get_running_loop()
    end = loop.time() + SIGSTOP_TIMEOUT_SECONDS
    while loop.time() < end:
        if _state(pid) == "T":
            return True
        await asyncio.sleep(0.01)
    return False


def _state(pid: int) -> str:
    """Return the process's state letter from proc(5), or an empty string if the process does not exist."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return ""
