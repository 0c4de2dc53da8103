"""A TCP proxy on loopback that cuts a connection at a chosen moment, for tests of lost replies.

After `lose_reply_to(pattern)`, the next request that contains `pattern` is forwarded, and the connection is cut when the reply
arrives. The server has then acted without the client's knowledge. `interrupt` chooses the request by its number, and can also
freeze the connection, as a server on a stalled disk does.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from types import TracebackType

PIECE_BYTES = 65536


class Proxy:
    """An async context manager that listens on the loopback port `port` and forwards connections to `upstream_port`."""

    def __init__(self, upstream_port: int) -> None:
        self.port = 0
        self.lost = 0
        """Requests that were interrupted. Each counts when it arrives, because the client may give up before the server replies."""
        self.requests = 0
        self.frozen = 0
        """Frozen connections that the client has not closed yet."""
        self._interruptions: dict[int, tuple[str, str]] = {}
        self._freezers: set[asyncio.Event] = set()
        self._upstream_port = upstream_port
        self._pattern: bytes | None = None
        self._then_dead = False
        self._is_dead = False
        self._server: asyncio.Server | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._writers: set[asyncio.StreamWriter] = set()

    async def __aenter__(self) -> Proxy:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.port = self._server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        assert self._server is not None
        self._server.close()
        self.cut()
        await asyncio.gather(*self._tasks, return_exceptions=True)  # what is cut ends by itself
        self.cut()
        await self._server.wait_closed()

    def lose_reply_to(self, pattern: bytes, *, then_dead: bool = False) -> None:
        """Drop the reply to the next request that contains `pattern`. With `then_dead`, also drop connections until `revive`."""
        self._pattern = pattern
        self._then_dead = then_dead

    def interrupt(self, after: int, loses: str, how: str) -> None:
        """Let `after` more requests pass, and then interrupt the next one.

        `loses` selects whether its "request" or its "reply" is lost, and `how` whether to "cut" or "freeze" the connection.
        """
        self._interruptions[self.requests + after] = loses, how

    def forget_interruptions(self) -> None:
        """Withdraw the calls of `interrupt` whose request has not come."""
        self._interruptions.clear()

    def freeze(self) -> None:
        """Forward nothing more on the open connections, and keep them open."""
        self.frozen += sum(not each.is_set() for each in self._freezers)
        for each in self._freezers:
            each.set()

    def lead_to(self, upstream_port: int) -> None:
        """Simulate a failover: cut the open connections, and forward new ones to `upstream_port`."""
        self._upstream_port = upstream_port
        self.cut()

    def die(self) -> None:
        """Cut all connections and drop new ones."""
        self._is_dead = True
        self.cut()

    def stop_listening(self) -> None:
        """Close the listening socket, so that new connections are refused."""
        assert self._server is not None
        self._server.close()

    def revive(self) -> None:
        """Forward new connections again."""
        self._is_dead = False

    def cut(self) -> None:
        """Cut every open connection."""
        for writer in list(self._writers):
            writer.transport.abort()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        self._writers.add(writer)
        try:
            if not self._is_dead:
                await self._pass_on(reader, writer)
        finally:
            writer.transport.abort()
            self._writers.discard(writer)
            self._tasks.discard(task)

    async def _pass_on(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            upstream, to_server = await asyncio.open_connection("127.0.0.1", self._upstream_port)
        except ConnectionRefusedError:  # the server is down, so the client's connection ends
            return
        swallow, is_frozen = asyncio.Event(), asyncio.Event()
        self._freezers.add(is_frozen)

        async def requests() -> None:
            while piece := await reader.read(PIECE_BYTES):
                if is_frozen.is_set():
                    continue
                loses, how = self._interruptions.pop(self.requests, (None, None))
                self.requests += 1
                if self._pattern is not None and self._pattern in piece:
                    self._pattern, loses, how = None, "reply", "cut"
                self.lost += loses is not None
                if how == "freeze":
                    self.frozen += 1
                    is_frozen.set()
                elif loses == "request":
                    return
                elif loses == "reply":
                    swallow.set()
                if loses != "request":
                    to_server.write(piece)
                    await to_server.drain()

        async def answers() -> None:
            while piece := await upstream.read(PIECE_BYTES):
                if swallow.is_set():
                    if self._then_dead:
                        self.die()
                    return
                if not is_frozen.is_set():
                    writer.write(piece)
                    await writer.drain()
            if is_frozen.is_set():
                await asyncio.Future()  # the client does not learn that the server has given up

        both = [asyncio.ensure_future(requests()), asyncio.ensure_future(answers())]
        try:
            await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for each in both:
                each.cancel()
            with contextlib.suppress(ConnectionError):
                await asyncio.gather(*both, return_exceptions=True)
            self._freezers.discard(is_frozen)
            if is_frozen.is_set():  # nor does the server learn that the client has
                self.frozen -= 1
                self._writers.add(to_server)
            else:
                to_server.transport.abort()
