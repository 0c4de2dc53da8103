"""Reads the latest history events of keys for CLI commands. A store that keeps no history yields no events instead of an error."""

from __future__ import annotations

from typing import Final

import holdfast
from holdfast import wire

CONCURRENT_REQUESTS: Final = 32
"""The requests that a command about many keys has in flight: enough to share commits, and few enough to leave room for others."""


class KeyHistory:
    """A reader of keys' recent events. `is_available` turns False once the store has reported that it keeps no history."""

    def __init__(self, client: holdfast.AsyncClient) -> None:
        self._client = client
        self.is_available = True

    async def read_newest(self, key: str, count: int) -> tuple[holdfast.Record, ...]:
        """Return up to `count` events of a key, newest first, or none if the store has no history."""
        if self.is_available:
            try:
                page = await self._client.history_page(key, before=wire.INTEGER_MAX, limit=count)
            except holdfast.Unsuitable:
                self.is_available = False
            else:
                return page.records
        return ()
