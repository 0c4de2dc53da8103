"""Carries out a plan of faults, and knows by itself only what can be done to clients; what they ask may be anybody's.

Rule: `fired` counts a fault only when there is proof that it hit something, such as the kernel's word that a process is stopped.
"""

from __future__ import annotations

import asyncio
import functools
from collections import Counter
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING

from holdfast_jepsen.rng import Rng
from holdfast_jepsen.units import SECOND

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

    from holdfast_jepsen.live.clients import Clients
    from holdfast_jepsen.live.stores import ServerFault
    from holdfast_jepsen.nemesis.schedule import Fault

    Action = Callable[[Fault, Rng], Awaitable[bool]]
    """From the beginning of a fault to its end; whether it had an effect."""

STOPPED_SECONDS = 1.0
"""For a signal to arrive."""
NO_SERVERS: Mapping[str, ServerFault] = MappingProxyType({})


class ClientNemesis:
    """See the module."""

    def __init__(
        self,
        clients: Clients,
        say: Callable[[str], None],
        now: Callable[[], int],
        servers: Mapping[str, ServerFault] = NO_SERVERS,
    ) -> None:
        """`servers`: what can be done to what they ask, by kind."""
        self.fired: Counter[str] = Counter()
        self.failures: list[str] = []
        """Sentences about servers that did what no fault explains."""
        self.acts: list[tuple[Fault, int, str]] = []
        """(fault, nanoseconds since the run began, what was done to whom then): for the report."""
        self._clients = clients
        self._say = say
        self._now = now
        self._actions: dict[str, Action] = {
            "pause-client": self._pause_client,
            "crash-client": self._crash_client,
        }
        self._actions |= {kind: self._on_server(disturb) for kind, disturb in servers.items()}

    def _on_server(self, disturb: ServerFault) -> Action:
        return lambda fault, _: disturb(fault, functools.partial(self.note, fault))

    async def act(self, fault: Fault) -> None:
        """From its beginning to its end."""
        self._say(f"{fault.kind} for {fault.duration / SECOND:.1f} s")
        begun = self._now()
        if await self._actions[fault.kind](fault, Rng(fault.draw)):
            self.fired[fault.kind] += 1
        else:
            self.acts.append((fault, begun, "without effect"))

    def note(self, fault: Fault, what: str) -> None:
        """What is done to whom at this moment."""
        self.acts.append((fault, self._now(), what))

    async def heal(self) -> None:
        """No more faults. Those of clients end with themselves."""

    def look_around(self) -> None:
        """Whether something has ended by itself; `Clients` looks after the clients."""

    async def _pause_client(self, fault: Fault, rng: Rng) -> bool:
        place = rng.below(self._clients.count)
        self.note(fault, f"SIGSTOP the client at place {place + 1}")
        stopped = await is_stopped(self._clients.pause(place))
        await asyncio.sleep(fault.duration / SECOND)
        self._clients.resume(place)
        return stopped

    async def _crash_client(self, fault: Fault, rng: Rng) -> bool:
        place = rng.below(self._clients.count)
        self.note(fault, f"kill -9 the client at place {place + 1}")
        return await self._clients.replace(place)


async def is_stopped(pid: int) -> bool:
    """Whether the kernel says so, within a moment."""
    loop = asyncio.get_running_loop()
    end = loop.time() + STOPPED_SECONDS
    while loop.time() < end:
        if _state(pid) == "T":
            return True
        await asyncio.sleep(0.01)
    return False


def _state(pid: int) -> str:
    """One letter, as proc(5) has it; none: there is no such process."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return ""
