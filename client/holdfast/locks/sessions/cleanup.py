"""The release and cancel requests that tell the cluster that the client has given up a lock, and their background retries.

The state of a `ClientHold` determines the request. The session tracks the hold until the acknowledgement, so neither a cancelled
caller nor the end of the session can cause the request to be skipped.

A cancelled task waits for the acknowledgement of its withdrawal for up to 0.4 s, or until it is cancelled again. `asyncio.run` and
`loop.shutdown_asyncgens()` wait for the remaining withdrawals and releases, until the store has acknowledged none for 0.4 s.
Whatever is still unacknowledged is sent when the next loop uses the client, or when the client is closed. A withdrawal can be lost
if the program closes a loop by hand while one of its tasks still waits, or just after cancelling hundreds of waits.
"""

from __future__ import annotations

import asyncio
import math
from typing import TYPE_CHECKING, Any, Final

from holdfast import wire
from holdfast.errors import UnknownOutcome, Unreachable, name_error_class
from holdfast.locks.sessions.lease_keeper import fail_over_and_back_off
from holdfast.protocol import bodies
from holdfast.protocol.decoding import decode_problem
from holdfast.runtime.background import start_task
from holdfast.stores.connection.admission import FINISHING
from holdfast.stores.connection.error_responses import error_from_response
from holdfast.stores.connection.requester import SESSION_GONE_CODES

if TYPE_CHECKING:
    from holdfast.locks.sessions.hold import ClientHold
    from holdfast.protocol.requests import Request
    from holdfast.runtime.clock import Clock
    from holdfast.stores.connection.requester import Requester
    from holdfast.stores.connection.transport import Response


HOLD_ENDED_CODES: Final = SESSION_GONE_CODES | {wire.Code.NOT_HELD}
"""The error codes that mean nothing is left to release or cancel. All others may be temporary."""

BRIEF_WAIT_SECONDS: Final = 0.4
"""How long a cancelled caller waits for the acknowledgement of its release or cancel, and an ending event loop for the next one."""


def build_cleanup_request(hold: ClientHold) -> Request | None:
    """Return the request that releases or cancels `hold`, or None. A lock that was lost after its work began is left to expire."""
    state, session = hold.state, hold.session.id
    if state == "withdrawn" and hold.request_id:
        return bodies.CancelBody(session, hold.request_id)
    if state == "released":
        return build_release(hold)
    if state == "given back" or (state == "lost" and hold.outcome == "unused"):
        return bodies.ReleaseBody(hold.token, session, "unused")
    return None


def build_release(hold: ClientHold) -> bodies.ReleaseBody | bodies.CompleteBody:
    """Build the request that releases `hold`. If the application's transaction committed a result, the request also stores it."""
    if hold.kept is not None and hold.kept.completion is not None:
        return bodies.CompleteBody(hold.session.id, hold.token, *hold.kept.completion, None)
    if hold.outcome is None:
        return bodies.ReleaseBody(hold.token, hold.session.id)
    error = None
    is_reported = hold.outcome == "unclean" or (hold.is_attempt and hold.outcome != "unused")
    name = hold.error_name or (name_error_class(hold.error_type) if hold.error_type else None)
    if is_reported and name:
        error = wire.to_error_label(name).strip() or None  # the store refuses a blank name
    return bodies.ReleaseBody(hold.token, hold.session.id, hold.outcome, error)


def is_clean_release(request: Request) -> bool:
    """Return whether `request` is a release that reports no outcome. Closing the session makes such a release unnecessary."""
    return isinstance(request, bodies.ReleaseBody) and request.outcome is None


async def send_cleanup_request(
    requester: Requester, request: Request, give_up_at: float
) -> Response:
    """Send a release, a cancel or a result, and return the response. A refused result is followed by a release."""
    response = (await requester.send_and_retry(request, give_up_at=give_up_at)).response
    if isinstance(request, bodies.CompleteBody) and is_result_refused(response):
        await release_as_failed(requester, request, give_up_at)
    return response


def is_result_refused(response: Response) -> bool:
    """Return whether the response to a request to store a result is a refusal that leaves the lock held."""
    return response.code is not None and response.code not in HOLD_ENDED_CODES


async def release_as_failed(
    requester: Requester,
    refused: bodies.CompleteBody,
    give_up_at: float,
    ended: asyncio.Future[str] | None = None,
) -> None:
    """Release the lock whose result the store has refused, with the outcome `failed`."""
    failed = bodies.ReleaseBody(refused.token, refused.session, "failed")
    await requester.send_and_retry(failed, give_up_at=give_up_at, ended=ended)


async def send_until_acknowledged(requester: Requester, request: Request, ttl: float) -> Response:
    """Retry a release or a cancel until the cluster confirms that the hold is gone. The end of the session stops the retries."""
    while True:
        admission = requester.admission
        await admission.places.enter(FINISHING)
        try:
            response = await send_cleanup_request(requester, request, math.inf)
            admission.note_answer(requester.clock.now())
        finally:
            admission.places.leave()
        if response.code is None:
            return response
        if decode_problem(response.body).ended == "completed":  # by a cancelled call
            return response
        requester.warnings.warn(
            "background release or cancel was refused: %s", error_from_response(response)
        )
        if response.code in HOLD_ENDED_CODES:
            return response
        await fail_over_and_back_off(requester, response, ttl)


async def wait_briefly(sending: asyncio.Task[Any], clock: Clock) -> None:
    """Wait up to `BRIEF_WAIT_SECONDS` for the task `sending`, which goes on in any case.

    The wait has two halves. If other code blocks the event loop throughout the first, the request still has time in the second.
    """
    await _wait_for_task(sending, clock, BRIEF_WAIT_SECONDS / 2)
    if not sending.done():
        await _wait_for_task(sending, clock, BRIEF_WAIT_SECONDS / 2)


async def _wait_for_task(task: asyncio.Task[Any], clock: Clock, seconds: float) -> None:
    # The event loop's clock limits the wait too, because a test that cancels a call need not advance its virtual clock.
    timer = start_task(clock.sleep_until(clock.now() + seconds), "timer")
    try:
        await asyncio.wait((task, timer), timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
    finally:
        timer.cancel()


async def send_best_effort(
    requester: Requester, requests: list[Request], give_up_at: float
) -> bool:
    """Send the last requests of a session, and return whether all succeeded. After a failure, the locks expire with the session.

    The first request is sent before the rest, so that an unreachable cluster causes only one failure and one warning. The requests
    take no places, because waiting for one could outlast `give_up_at`; they limit their number by themselves.
    """

    async def send(request: Request) -> bool:
        try:
            response = await send_cleanup_request(requester, request, give_up_at)
        except (Unreachable, UnknownOutcome) as error:
            requester.warnings.warn(
                "cannot close the session, so it will expire after its TTL: %s", error
            )
            return False
        return response.code is None or response.code in HOLD_ENDED_CODES

    async def send_rest() -> bool:
        return all([await send(request) for request in rest])

    if requests and not await send(requests[0]):
        return False
    rest = iter(requests[1:])
    senders = min(len(requests) - 1, requester.admission.capacity.places)
    return senders <= 0 or all(await asyncio.gather(*(send_rest() for _ in range(senders))))
