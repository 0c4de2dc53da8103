"""`Listener`, the base class of the connections on which a store notifies a client's waiters (`waiting.py`)."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, ClassVar, Final

from holdfast.runtime.background import start_task, stop_tasks
from holdfast.runtime.logs import log

if TYPE_CHECKING:
    from holdfast.runtime.clock import Clock
    from holdfast.stores.waiting import WaiterWakeups

RECONNECT_SECONDS: Final = 1.0
"""The delay between tries to listen for notifications. Waiters poll in the meantime."""


class Listener(ABC):
    """A lazily started, reconnecting receiver of a store's notifications."""

    errors: ClassVar[tuple[type[Exception], ...]]
    """The errors of a broken connection."""

    def __init__(self, name: str, wakes: WaiterWakeups, clock: Clock) -> None:
        self._name = name
        self._wakes = wakes
        self._clock = clock
        self._task: asyncio.Task[None] | None = None
        self._connect_attempted = asyncio.Event()
        self._is_listening = self._is_closed = self._has_warned = False

    async def ensure_listening(self) -> bool:
        """Start listening if necessary, and return whether notifications are being received."""
        if self._task is None:
            self._task = start_task(self._listen_with_reconnect(), "listen")
        await self._connect_attempted.wait()
        return self._is_listening

    async def aclose(self) -> None:
        """Stop listening and close the connection."""
        self._is_closed = True
        await stop_tasks(self._task)

    @abstractmethod
    async def _listen(self) -> None:
        """Connect, call `_note_attempt`, and deliver notifications. Returning ends the task."""

    def _note_attempt(self, *, is_listening: bool) -> None:
        self._is_listening = is_listening
        if is_listening:
            self._has_warned = False
        self._connect_attempted.set()
        self._wakes.wake_all()  # earlier notifications were missed

    async def _listen_with_reconnect(self) -> None:
        while True:
            try:
                return await self._listen()
            except self.errors as error:
                if self._is_closed:
                    return None  # a connection error can mask this task's cancellation
                if not self._has_warned:
                    self._has_warned = True
                    log.warning("%s failed, so waiters poll instead: %s", self._name, error)
            self._note_attempt(is_listening=False)
            await self._clock.sleep_until(self._clock.now() + RECONNECT_SECONDS)
            if not self._wakes.by_number:
                self._task = None  # the next waiter starts another, and polls meanwhile
                return None
