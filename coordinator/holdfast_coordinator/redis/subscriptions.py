"""SUBSCRIBE support for Redisson's lock channels: a subscriber gets a message when the lock is free.

Messages come from the `ReleaseNotifier`, which wakes one client at a time, and never from PUBLISH. Other channels are
rejected. Unlike in Redis, a subscribed connection may send any command.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.redis.errors import RequestRefused
from holdfast_coordinator.redis.protocol import PushMessage
from holdfast_coordinator.redis.redisson_names import list_channel_locks

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_coordinator.redis.signals import LockName, ReleaseNotifier

CHANNELS_MAX: Final = 64
"""Maximum subscribed channels per connection."""

UNLOCKED: Final = b"0"
"""The message that Redisson publishes when it releases a lock."""


@dataclass(eq=False, repr=False)
class Subscriptions:
    """The channel subscriptions of one Redis connection; `send` writes a push message to its client."""

    _notifier: ReleaseNotifier
    _disconnected: asyncio.Future[None]
    _send: Callable[[PushMessage], object]

    def __post_init__(self) -> None:
        self._keys: dict[bytes, LockName] = {}
        self._tasks: dict[bytes, asyncio.Task[None]] = {}

    def __bool__(self) -> bool:
        return bool(self._keys)

    def add(
        self, channels: list[bytes], key_of: Callable[[list[bytes]], LockName]
    ) -> list[PushMessage]:
        """Subscribe to `channels` and return one confirmation for each.

        `key_of` maps the lock names in a channel's name to the lock to watch. It raises `RequestRefused` if access is denied.
        """
        keys = {}
        for channel in channels:
            locks = list_channel_locks(channel)
            if not locks:
                raise RequestRefused(
                    "REFUSED this port serves locks, not messages; SUBSCRIBE is supported only for the channels of Redisson's locks"
                )
            keys[channel] = key_of(locks)
        if len(self._keys | keys) > CHANNELS_MAX:
            raise RequestRefused(
                f"REFUSED a connection may subscribe to at most {CHANNELS_MAX} channels"
            )
        confirmations = []
        for channel in channels:
            self._keys[channel] = keys[channel]
            confirmations.append(PushMessage([b"subscribe", channel, len(self._keys)]))
        return confirmations

    def remove(self, channels: list[bytes]) -> list[PushMessage]:
        """Unsubscribe from `channels`, or from all if the list is empty, and return the confirmations."""
        confirmations = []
        for channel in channels or list(self._keys):
            self._keys.pop(channel, None)
            task = self._tasks.pop(channel, None)
            if task is not None:
                task.cancel()
            confirmations.append(PushMessage([b"unsubscribe", channel, len(self._keys)]))
        return confirmations or [PushMessage([b"unsubscribe", None, 0])]

    def start_notifications(self) -> None:
        """Start notifications for new channels; call this after their confirmations were sent."""
        for channel, key in self._keys.items():
            if channel not in self._tasks:
                self._tasks[channel] = asyncio.create_task(self._notify_when_free(channel, key))

    async def _notify_when_free(self, channel: bytes, key: LockName) -> None:
        while await self._notifier.wait(key, None, self._disconnected):
            self._send(PushMessage([b"message", channel, UNLOCKED]))
