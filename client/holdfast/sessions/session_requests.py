"""Construction of acquire requests, and the release fallback for older clusters."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from holdfast import wire
from holdfast.protocol import bodies
from holdfast.protocol.requests import Request

if TYPE_CHECKING:
    import asyncio

    from holdfast.connection.requester import FirstAttempt, Requester
    from holdfast.connection.transport import Response
    from holdfast.options import LockOptions
    from holdfast.sessions.request_ids import RequestIdAllocator

log: logging.Logger = logging.getLogger("holdfast")


def build_acquire(
    session: str,
    ids: RequestIdAllocator,
    request_id: int,
    keys: tuple[str, ...],
    context: str | None,
    options: LockOptions,
    wait_ms: int,
) -> Request:
    """Build an acquire request, which also acknowledges the settled request ids. Only `wait_ms` differs between retries."""
    return bodies.AcquireBody(
        key=keys[0] if len(keys) == 1 else None,
        keys=None if len(keys) == 1 else list(keys),
        session=session,
        request_id=request_id,
        wait_ms=wait_ms,
        settled=ids.settled_before(request_id) or None,
        context=context,
        **options.body(),
    )


async def send_with_fallback(
    requester: Requester,
    request: Request,
    give_up_at: float,
    ended: asyncio.Future[str] | None = None,
    first: FirstAttempt | None = None,
) -> Response:
    """Send a request; if a cluster below format level 5 rejects a release's `outcome`, release without it."""
    response = (
        await requester.send_and_retry(request, give_up_at=give_up_at, ended=ended, first=first)
    ).response
    is_rejected = response.code in (wire.Code.BAD_REQUEST, wire.Code.CONFLICT)
    if not (is_rejected and isinstance(request, bodies.ReleaseBody) and request.outcome):
        return response
    log.log(
        logging.WARNING if request.outcome == "unclean" else logging.INFO,
        "token %d is released as a clean end, because the cluster cannot record failed holds; upgrade all nodes",
        request.token,
    )
    plain = bodies.ReleaseBody(request.token, request.session)
    return (await requester.send_and_retry(plain, give_up_at=give_up_at, ended=ended)).response
