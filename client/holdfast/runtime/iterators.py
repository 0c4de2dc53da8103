"""The asynchronous iterator of listings, exports and observers, which an exception does not end.

A generator would end silently:

    time 0  a read of the second page raises `Unreachable`, or is cancelled; that finishes the generator
    time 1  the caller iterates again, gets `StopAsyncIteration`, and takes the first page for the whole listing

So the position is kept in a `Reader`, and an item stays in the iterator's buffer until its caller takes it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING, Any, NoReturn, Protocol

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence


class Reader[T](Protocol):
    """A source of items that keeps its position if a read raises or is cancelled."""

    async def read(self) -> Sequence[T] | None:
        """Return the next items, of which there may be none yet, or None at the end."""

    def disconnect(self) -> None:
        """Free the reader's connection. A later read continues, or raises."""


class PageReader[T, Cursor]:
    """A reader of a listing. `read_page` returns the items at a cursor, and the next cursor, which is None at the end."""

    def __init__(
        self, read_page: Callable[[Cursor | None], Awaitable[tuple[Sequence[T], Cursor | None]]]
    ) -> None:
        self._read_page = read_page
        self._cursor: Cursor | None = None
        self._has_ended = False

    async def read(self) -> Sequence[T] | None:
        """Return the items of the next page, or None after the last page."""
        if self._has_ended:
            return None
        items, self._cursor = await self._read_page(self._cursor)
        self._has_ended = self._cursor is None
        return items

    def disconnect(self) -> None:
        """Do nothing, because a listing keeps no connection."""


class ResumableIterator[T](AsyncGenerator[T]):
    """An iterator over the items of a reader. Only its last item and `aclose` end it. One task may read at a time."""

    def __init__(self, reader: Reader[T]) -> None:
        self._reader: Reader[T] | None = (
            reader  # dropped at the end, because it keeps its client alive
        )
        self._ready: deque[T] = deque()
        self._is_reading = False
        self._disconnector = _Disconnector()

    async def __anext__(self) -> T:
        try:
            has_item = await self.wait_for_item()
        except asyncio.CancelledError as cancellation:
            # A cancelled task keeps this traceback, which must not keep the iterator and its connection.
            cancellation.__traceback__ = None
            del self
            raise
        if not has_item:
            raise StopAsyncIteration
        return self.take_item()

    async def wait_for_item(self) -> bool:
        """Wait until `take_item` has an item, or return False at the end. This consumes nothing."""
        self._check_not_reading()
        while not self._ready and self._reader is not None:
            await self._fill_buffer(self._reader)
        return bool(self._ready)

    def take_item(self) -> T:
        """Remove and return the item that `wait_for_item` has found."""
        item = self._ready[0]
        del self._ready[0]  # not `popleft`, because a signal handler can raise after any call
        return item

    async def aclose(self) -> None:
        """End the iteration, and free its connection."""
        self._check_not_reading()
        self._reader = None
        self._ready.clear()
        await self._disconnector.disconnect()

    async def asend(self, _: None, /) -> T:  # codespell:ignore
        """Return the next item, as a generator does."""
        return await anext(self)

    async def athrow(self, error: Any, *_: object) -> NoReturn:
        """End the iteration and raise `error`, as a generator does."""
        await self.aclose()
        raise error

    async def _fill_buffer(self, reader: Reader[T]) -> None:
        await self._disconnector.protect(reader)
        self._is_reading = True
        try:
            items = await reader.read()
        finally:
            self._is_reading = False
        if items is None:
            await self.aclose()
        else:
            self._ready += items

    def _check_not_reading(self) -> None:
        if self._is_reading:
            raise RuntimeError("another caller is reading this iterator; use one at a time")


class _Disconnector:
    """Disconnects a reader when its iterator is dropped, as after a `break`, or when its event loop ends.

    In both cases the loop closes a suspended generator. Unlike `__del__`, it does so on its own thread.
    """

    def __init__(self) -> None:
        self._generator: AsyncGenerator[None] | None = None
        self._disconnected = asyncio.Event()

    async def protect(self, reader: Reader[object]) -> None:
        """Take charge of the connection that `reader` has or is about to open on the running loop."""
        if self._generator is None or self._disconnected.is_set():
            self._disconnected.clear()
            self._generator = self._disconnect_when_closed(reader, self._disconnected)
            await anext(self._generator)

    async def disconnect(self) -> None:
        """Disconnect the reader now."""
        if self._generator is not None:
            await self._generator.aclose()

    @staticmethod  # a reference to the disconnector would make a cycle, which only the garbage collector frees
    async def _disconnect_when_closed(
        reader: Reader[object], disconnected: asyncio.Event
    ) -> AsyncGenerator[None]:
        try:
            yield
        finally:
            disconnected.set()
            reader.disconnect()
