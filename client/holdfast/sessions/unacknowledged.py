"""Background retries of releases and cancels that the cluster has not acknowledged.

Each is retried until it is acknowledged or the session ends, even if its caller is cancelled.
"""

from __future__ import annotations

import logging
import math
from typing import TYPE_CHECKING, Final

from holdfast import wire
from holdfast.connection.error_responses import error_from_response
from holdfast.connection.requester import SESSION_GONE_CODES
from holdfast.protocol import bodies
from holdfast.sessions import session_requests
from holdfast.sessions.lease_keeper import fail_over_and_back_off

if TYPE_CHECKING:
    from holdfast.connection.requester import Requester
    from holdfast.protocol.requests import Request
    from holdfast.runtime.background import BackgroundTasks
    from holdfast.sessions.lease import Lease
    from holdfast.sessions.lease_keeper import SessionProtocol
    from holdfast.sessions.request_ids import RequestIdAllocator

log: logging.Logger = logging.getLogger("holdfast")

HOLD_ENDED_CODES: Final = SESSION_GONE_CODES | {wire.Code.NOT_HELD}
"""The error codes that mean nothing is left to release or cancel. All others may be temporary."""


class CleanupRetrier:
    """Retries one session's unacknowledged releases and cancels in the background."""

    def __init__(
        self, session: SessionProtocol, requester: Requester, lease: Lease, ids: RequestIdAllocator
    ) -> None:
        self._session = session
        self._requester = requester
        self._lease = lease
        self._ids = ids
        self._releases: list[bodies.ReleaseBody] = []
        self.outcomes: dict[int, Request] = {}
        """The unacknowledged releases that carry an outcome, by token. A close must not overtake them."""

    def start_retries(self, background: BackgroundTasks) -> None:
        """Start on the running event loop, resuming the retries that an earlier loop left unfinished."""
        self._background = background
        for request_id in list(self._ids.unsettled):
            self.retry_cancel_acquire(request_id)
        releases, self._releases = self._releases, []
        for request in releases:
            self.retry_release(request)

    def pending(self) -> list[Request]:
        """Return all unacknowledged releases and cancels, for a caller that cannot close the session."""
        plain = [each for each in self._releases if each.outcome is None]
        return [*plain, *self.requests_due_before_close()]

    def requests_due_before_close(self) -> list[Request]:
        """Return the requests that must precede a close, because the close would record their holds as finished work."""
        cancels = [bodies.CancelBody(self._session.id, each) for each in list(self._ids.unsettled)]
        return [*self.outcomes.values(), *cancels]

    def retry_release(self, request: bodies.ReleaseBody) -> None:
        """Retry a release in the background until it is acknowledged."""
        if not self._session.ended.done():
            self._releases.append(request)
            self._background.spawn(self._retry_until_acknowledged(request), "release")

    def retry_cancel_acquire(self, request_id: int) -> None:
        """Cancel an acquire with an unknown outcome in the background, removing its waiter or its hold."""
        if not self._session.ended.done():
            self._background.spawn(self._cancel_acquire_with_retries(request_id), "withdraw")

    def acknowledge_forced_release(self, token: int) -> None:
        """Confirm to the cluster that the holder has seen a forced release."""
        if not self._session.ended.done():
            self._background.spawn(self._send_forced_release_ack(token), "acknowledge")

    async def _cancel_acquire_with_retries(self, request_id: int) -> None:
        await self._retry_until_acknowledged(bodies.CancelBody(self._session.id, request_id))
        self._ids.mark_settled(request_id)
        self._session.end_if_retired_and_idle()

    async def _send_forced_release_ack(self, token: int) -> None:
        request = bodies.ReleaseBody(token, self._session.id)
        # The expected response is `not_held`. The end of the session cancels the retries.
        final = await self._requester.send_and_retry(request, give_up_at=math.inf)
        self._session.end_if_cluster_ended_it(final.response)

    async def _retry_until_acknowledged(self, request: Request) -> None:
        while True:
            response = await session_requests.send_with_fallback(self._requester, request, math.inf)
            if response.code is None:
                break
            log.warning(
                "background release or cancel was refused: %s", error_from_response(response)
            )
            if response.code in HOLD_ENDED_CODES:
                break
            await fail_over_and_back_off(self._requester, response, self._lease.ttl)
        if isinstance(request, bodies.ReleaseBody) and request in self._releases:
            self._releases.remove(request)
            self.outcomes.pop(request.token, None)
        self._session.end_if_cluster_ended_it(response)
        self._session.end_if_retired_and_idle()
