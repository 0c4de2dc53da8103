"""The four events that a fleet must survive."""

from __future__ import annotations

import asyncio
from signal import SIGKILL, SIGSTOP
from typing import Final

from reconnecting.service import Service

EVENTS: Final = ("kill", "step-down", "restart", "silence")
RESTART_PAUSE_SECONDS: Final = 5.0
"""Between one node being ready and the next one stopping: half a lease, as in a brisk rolling upgrade."""


class Event:
    """One of `EVENTS` on one service.

    Attributes:
        elections_needed: The elections that the event has made necessary so far.
    """

    def __init__(self, name: str, service: Service) -> None:
        self.elections_needed = 0
        self._name, self._service = name, service

    async def cause(self) -> None:
        """Cause the event. A killed or silent leader stays so."""
        if self._name == "restart":
            await self._restart_in_turn()
            return
        leader = self._service.list_leaders()[-1]
        self.elections_needed = 1
        if self._name == "step-down":
            await self._service.step_down(leader)
        else:
            self._service.signal(leader, SIGKILL if self._name == "kill" else SIGSTOP)

    async def _restart_in_turn(self) -> None:
        for number, node in enumerate(self._service.ports):
            if number > 0:
                await asyncio.sleep(RESTART_PAUSE_SECONDS)
            if node == self._service.list_leaders()[-1]:
                self.elections_needed += 1
            await self._service.restart(node)
