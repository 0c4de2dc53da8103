"""SUBSCRIBE support for Redisson's lock channels: a subscriber gets a message when the lock is free.

Messages come from the `ReleaseNotifier`, which wakes one client at a time, and never from PUBLISH. Other channels are
rejected.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.redis.protocol import Push
from holdfast_coordinator.redis.redisson import lock_of_channel
from holdfast_coordinator.redis.view import CommandError

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_coordinator.redis.signals import Signals

CHANNELS_MAX: Final = 64
"""Maximum subscribed channels per connection."""

UNLOCKED: Final = b"0"
"""The message that Redisson publishes when it releases a lock."""


class Subscriptions:
    """The channel subscriptions of one Redis connection; `send` writes a push message to its client."""

    def __init__(
        self, signals: Signals, gone: asyncio.Future[None], send: Callable[[Push], object]
    ) -> None:
        self._signals = signals
        self._gone = gone
        self._send = send
        self._keys: dict[bytes, str] = {}
        self._tasks: dict[bytes, asyncio.Task[None]] = {}

        self.is_due = False
        """Whether channels were added whose notifications must start after the confirmations are sent."""

    def __bool__(self) -> bool:
        return bool(self._keys)

    def add(self, channels: list[bytes], key_of: Callable[[bytes], str]) -> list[Push]:
        """Subscribe to `channels` and return one confirmation for each.

        `key_of` maps a lock name to its key, and raises `CommandError` if the caller may not read it.
        """
        keys = {}
        for channel in channels:
            lock = lock_of_channel(channel)
            if lock is None:
                raise CommandError(
                    "ERR this port serves locks, not messages; SUBSCRIBE is supported only for the channels of Redisson's locks"
                )
            keys[channel] = key_of(lock)
        if len(self._keys | keys) > CHANNELS_MAX:
            raise CommandError(f"ERR a connection may subscribe to at most {CHANNELS_MAX} channels")
        answers = []
        for channel, key in keys.items():
            self._keys[channel] = key
            answers.append(Push([b"subscribe", channel, len(self._keys)]))
        self.is_due = True
        return answers

    def remove(self, channels: list[bytes]) -> list[Push]:
        """Unsubscribe from `channels`, or from all if the list is empty, and return the confirmations."""
        answers = []
        for channel in channels or list(self._keys):
            self._keys.pop(channel, None)
            task = self._tasks.pop(channel, None)
            if task is not None:
                task.cancel()
            answers.append(Push([b"unsubscribe", channel, len(self._keys)]))
        return answers or [Push([b"unsubscribe", None, 0])]

    def start_notifications(self) -> None:
        """Start notifications for new channels; call this after their confirmations were sent."""
        self.is_due = False
        for channel, key in self._keys.items():
            if channel not in self._tasks:
                self._tasks[channel] = asyncio.create_task(self._tell(channel, key))

    async def _tell(self, channel: bytes, key: str) -> None:
        while await self._signals.wait(key, None, self._gone):
            self._send(Push([b"message", channel, UNLOCKED]))
