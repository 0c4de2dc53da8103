"""The transport of the Redis store, which chooses the event loop on which the store's connections live."""

from __future__ import annotations

import asyncio
from contextvars import Context, copy_context
from typing import TYPE_CHECKING

from holdfast.errors import ClientClosed
from holdfast.runtime.private_loop import PrivateLoop, needs_private_loop, note_loop_closed_by_hand
from holdfast.stores.transport import StoreTransport

if TYPE_CHECKING:
    from holdfast.protocol.requests import Request
    from holdfast.protocol.stream_entries import Entry
    from holdfast.results.granted import GrantResponse
    from holdfast.runtime.clock import Clock
    from holdfast.stores.connection.transport import FailedTry, Response
    from holdfast.stores.redis.store import RedisStore


class RedisTransport(StoreTransport):
    """Runs the store on the caller's event loop or, in a program that closes its loops by hand, on a `PrivateLoop`."""

    def __init__(self, store: RedisStore, clock: Clock) -> None:
        super().__init__(store, clock)
        self._callers_loop: asyncio.AbstractEventLoop | None = None
        self._private_loop: PrivateLoop | None = None
        self._creators_context = copy_context()
        """Kept until the first request. asyncio logs each new loop, and a logging filter may need these variables."""

    async def send_once(self, endpoint: str, request: Request, *, seconds: float) -> Response:
        """Execute one request on the store. The first request decides on which loop."""
        if self._is_closed:
            raise ClientClosed("the client was closed")
        if self._callers_loop is None:
            if needs_private_loop():
                self._private_loop = self._creators_context.run(PrivateLoop)
            self._creators_context = Context()
            self._callers_loop = asyncio.get_running_loop()
        sending = super().send_once(endpoint, request, seconds=seconds)
        if self._private_loop is None:
            return await sending
        return await self._private_loop.run(sending)

    async def try_entry(
        self, endpoint: str, entry: Entry, seconds: float
    ) -> GrantResponse | Response | FailedTry | None:
        """Take the fast path only if the store is known to run on the caller's event loop."""
        if self._callers_loop is None or self._private_loop is not None:
            return None
        return await super().try_entry(endpoint, entry, seconds)

    async def aclose(self) -> None:
        """Close the store's connections, and its private loop if it has one."""
        if self._callers_loop is not None and self._callers_loop.is_closed():
            note_loop_closed_by_hand()
        if self._private_loop is None:
            await super().aclose()
        elif not self._is_closed:
            self._is_closed = True
            await self._private_loop.close(self._store.aclose())
