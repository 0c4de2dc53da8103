"""The backup endpoint, which streams the whole state at one log index as a verifiable file.

A backup includes everything acknowledged before the request. A separate process writes the file, so the node keeps
serving.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from aiohttp import web

from holdfast.protocol import queries
from holdfast.protocol.problems import Problem
from holdfast.wire import Code
from holdfast_coordinator.http.routes.calls import Calls, post, query
from holdfast_coordinator.http.server.chunked_response import SlowReader, Stream
from holdfast_coordinator.http.server.problem_responses import translate_admin_refusal

if TYPE_CHECKING:
    from holdfast_coordinator.node.types import PayloadReader

PIECE_BYTES: Final = 256 * 1024
"""Bytes of the backup file read per event loop iteration: under 1 ms, since the file is still cached."""

_HEADERS: Final = {
    "Content-Type": "application/octet-stream",
    "Cache-Control": "no-store",
    "Content-Disposition": 'attachment; filename="holdfast.backup"',
}


class BackupCalls:
    """The HTTP handler for downloading a backup."""

    def __init__(self, calls: Calls, slow_reader_seconds: float) -> None:
        self._calls = calls
        self._slow_reader_seconds = slow_reader_seconds
        self._is_sending = False

    def routes(self) -> list[web.RouteDef]:
        """Return the HTTP route for backups."""
        return [post("/v1/cluster/backup", self.backup)]

    async def backup(self, request: web.Request) -> web.StreamResponse:
        """Create a backup and stream it to the client, allowing one download at a time."""
        query(request, queries.NONE)
        if self._is_sending:
            raise Problem(
                Code.OVERLOADED, "this node is sending a backup to another client; retry later"
            )
        self._is_sending = True
        try:
            await self._calls.barrier()
            with translate_admin_refusal():
                head, payload = await self._calls.node.open_backup()
            try:
                return await self._send(request, head, payload)
            finally:
                payload.close()
        finally:
            self._is_sending = False

    async def _send(
        self, request: web.Request, head: bytes, payload: PayloadReader
    ) -> web.StreamResponse:
        stream = Stream(request, _HEADERS, self._slow_reader_seconds)
        await stream.begin()
        try:
            await stream.send(head)
            offset = 0
            while piece := payload.read(offset, PIECE_BYTES):
                await stream.send(piece)
                offset += len(piece)
                await asyncio.sleep(0)
            await stream.end(b"")
        except SlowReader:
            stream.cut_off()
        return stream.response
