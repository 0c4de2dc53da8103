"""The backup endpoint, which streams the whole state at one log index as a verifiable file.

A backup includes everything acknowledged before the request. A separate process writes the file, so the node keeps
serving.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Final

from aiohttp import web

from holdfast.protocol import queries
from holdfast.protocol.cluster.node_report import BackupSummary
from holdfast.protocol.problems import Problem
from holdfast.table.once.succession import is_replacing_another
from holdfast.table.operations import CloseSession, ConfirmBackup, OpenSession
from holdfast.table.outcomes import Applied
from holdfast.wire import CLUSTER_REPLACED_DETAIL, Code
from holdfast_coordinator.http.auth.authentication import get_identity
from holdfast_coordinator.http.routes.handler_context import (
    HandlerContext,
    build_response,
    define_post_route,
    parse_query,
)
from holdfast_coordinator.http.server.chunked_response import ChunkedResponse, SlowReaderError
from holdfast_coordinator.http.server.problem_responses import translate_admin_refusal

if TYPE_CHECKING:
    from holdfast_coordinator.node.types import SnapshotPayloadReader

READ_CHUNK_BYTES: Final = 256 * 1024
"""Bytes of the backup file read per event loop iteration: under 1 ms, since the file is still cached."""

_RESPONSE_HEADERS: Final = {
    "Content-Type": "application/octet-stream",
    "Cache-Control": "no-store",
    "Content-Disposition": 'attachment; filename="holdfast.backup"',
}


class BackupHandlers:
    """The HTTP handlers for downloading and confirming a backup."""

    def __init__(self, context: HandlerContext, slow_reader_seconds: float) -> None:
        self._context = context
        self._slow_reader_seconds = slow_reader_seconds
        self._is_sending = False

    def routes(self) -> list[web.RouteDef]:
        """Return the HTTP routes for backups."""
        return [
            define_post_route("/v1/cluster/backup", self.download_backup),
            define_post_route("/v1/cluster/backup/confirm", self.confirm_backup),
        ]

    async def confirm_backup(self, request: web.Request) -> web.Response:
        """Record that the caller has verified and stored a backup."""
        parse_query(request, queries.NO_PARAMETERS)
        await self._context.submit(get_identity(request), ConfirmBackup(), Applied)
        return build_response(request, BackupSummary(0))

    async def download_backup(self, request: web.Request) -> web.StreamResponse:
        """Create a backup and stream it to the client, allowing one download at a time."""
        parse_query(request, queries.NO_PARAMETERS)
        if self._is_sending:
            raise Problem(
                Code.OVERLOADED, "this node is sending a backup to another client; retry later"
            )
        self._is_sending = True
        try:
            state = (await self._context.wait_for_linearizable_read()).state
            if is_replacing_another(state):
                # Its backup would be the newest, and so the one that an operator restores.
                detail = f"no backup is made of a cluster that may lack the records: {CLUSTER_REPLACED_DETAIL}"
                raise Problem(Code.CONFLICT, detail)
            if state.cluster_id is None:
                await self._assign_cluster_id(state.limits.ttl_ms_min)
            with translate_admin_refusal():
                head, payload = await self._context.node.admin.open_backup()
            with contextlib.closing(payload):
                return await self._send_backup(request, head, payload)
        finally:
            self._is_sending = False

    async def _assign_cluster_id(self, ttl_ms: int) -> None:
        """Open and close a session, because a cluster gets its id from its first session and backup rotation needs that id.

        The results are ignored, so that a refused session does not prevent the backup.
        """
        session = self._context.new_session()
        await self._context.node.submit(OpenSession(session, ttl_ms))
        await self._context.node.submit(CloseSession(session))

    async def _send_backup(
        self, request: web.Request, head: bytes, payload: SnapshotPayloadReader
    ) -> web.StreamResponse:
        stream = ChunkedResponse(request, _RESPONSE_HEADERS, self._slow_reader_seconds)
        await stream.send_headers()
        try:
            await stream.send(head)
            offset = 0
            while piece := payload.read(offset, READ_CHUNK_BYTES):
                await stream.send(piece)
                offset += len(piece)
                await asyncio.sleep(0)
            await stream.send_last_chunk(b"")
        except SlowReaderError:
            stream.abort()
        return stream.response
