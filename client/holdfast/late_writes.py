"""Best-effort reports to the cluster about stale writes that a fenced resource rejected.

A report never delays the write or changes its outcome, and is not retried. It goes to every node, because nodes keep
reports only in memory. A repeated stale write is reported once.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final

from holdfast import wire
from holdfast.connection.attempts import NoAnswer, NotSent
from holdfast.connection.requester import refusal
from holdfast.errors import HoldfastError
from holdfast.protocol import bodies
from holdfast.protocol.requests import Request

if TYPE_CHECKING:
    from holdfast.connection.requester import Requester
    from holdfast.fencing import Stale
    from holdfast.sessions.pool import Sessions

log: logging.Logger = logging.getLogger("holdfast")

AT_ONCE_MAX: Final = 16
"""The maximum number of reports in flight; further ones are dropped."""

TOLD_MAX: Final = 1_000
"""The number of sent reports remembered for deduplication."""

ATTEMPT_SECONDS: Final = 1.0
"""The timeout of one report; short, because a closing client waits for its reports."""


class LateWrites:
    """Sends one client's reports of stale writes, on its event loop."""

    def __init__(self, requester: Requester, sessions: Sessions) -> None:
        self._requester = requester
        self._sessions = sessions
        self._told: dict[tuple[str, int], None] = {}
        self._under_way: set[str] = set()
        self._loop: asyncio.AbstractEventLoop | None = None

    def tell(self, stale: Stale) -> None:
        """Report a rejected stale write to all nodes in the background."""
        loop = asyncio.get_running_loop()
        if loop is not self._loop:  # the previous loop's tasks ended with it
            self._loop, self._under_way = loop, set()
        write = (stale.key, stale.fence)
        if write in self._told:
            return
        if len(self._under_way) >= AT_ONCE_MAX:
            log.debug("a refused late write was not reported: too many reports are under way")
            return
        self._told[write] = None
        if len(self._told) > TOLD_MAX:
            del self._told[next(iter(self._told))]
        self._requester.settle()
        self._sessions.spawn(self._report(stale), "late write")

    async def _report(self, stale: Stale) -> None:
        name = f"{stale.fence} {stale.key}"
        self._under_way.add(name)
        request = bodies.LateWriteBody(stale.key, stale.fence, stale.highest)
        try:
            endpoints = self._requester.endpoints.all
            await asyncio.gather(*(self._send(endpoint, request) for endpoint in endpoints))
        finally:
            self._under_way.discard(name)

    async def _send(self, endpoint: str, request: Request) -> None:
        try:
            answer = await self._requester.transport.attempt(
                endpoint, request, seconds=ATTEMPT_SECONDS
            )
        except (NotSent, NoAnswer, HoldfastError) as error:
            log.debug("cannot report a refused late write to %s: %s", endpoint, error)
            return
        if answer.code == wire.Code.NOT_FOUND:  # an older node, or the memory store
            log.debug("%s does not support reports of late writes", endpoint)
        elif answer.code is not None:
            log.warning("a refused late write was not reported: %s", refusal(answer))
