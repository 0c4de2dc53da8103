"""The release for which a caller waits, and what its answer says about the lock.

The lock already counts as released in the client (`Session.prepare_release`). The request ranks first in the queue for places, and
is retried for the client's `timeout`, but at most until the lease ends. It names the lock's token, so a repeat can never free
another holder's lock.

    the outcome                               the result    and then
    acknowledged                              True          the session forgets the hold
    "the hold or its session has ended"       False         the same; on evidence of a loss, the block raises `LockLost`
    any other refusal, or no answer in time   False         a warning, and the release goes on in the background
    the caller is cancelled                   (raises)      it goes on in the background, and the caller waits briefly for it

A refused release changes no result or error of `once` and `payment`, which report a loss when they store their result. A release
does not reveal these two losses:

* Somebody has deleted only the lock's own row from a SQL store. The store then treats the release as a repeat of a successful one.
  Only a renewal notices that loss.
* Redis has restarted while code under an asynchronous lock kept its event loop from running. The first try of the release then
  fails on the dead connection. When the second try is refused, the client cannot rule out that the first one has released the lock.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, Protocol

from holdfast.errors import HoldfastError, LossCode
from holdfast.locks.sessions import cleanup
from holdfast.locks.sessions.hold import HoldSession
from holdfast.locks.sessions.holds import log_lost_locks
from holdfast.protocol.bodies import CompleteBody
from holdfast.protocol.decoding import decode_problem
from holdfast.stores.connection.admission import FINISHING
from holdfast.stores.connection.error_responses import error_from_response
from holdfast.stores.connection.stream.stream_frames import release_entry

if TYPE_CHECKING:
    from holdfast.locks.sessions.hold import ClientHold
    from holdfast.stores.connection.requester import FirstTry, Requester
    from holdfast.stores.connection.transport import Response

ENDED_BY_OPERATOR: Final = "ended by an operator"


class ReleasingSession(HoldSession, Protocol):
    """The further parts of `Session` that a release uses."""

    requester: Requester
    request_timeout: float
    ended: asyncio.Future[str]
    is_ended_by_client: bool

    def call_on_lost(self, hold: ClientHold) -> None:
        """Start the `on_lost` callbacks of a lock."""

    def follow_end_response(self, hold: ClientHold, response: Response) -> None:
        """Act on what the response to the release of `hold` says about the session."""

    def end_if_retired_and_idle(self) -> None:
        """End the session if it no longer accepts acquires and has no holds."""


async def send_release(
    session: ReleasingSession, hold: ClientHold, first: FirstTry | None = None
) -> bool:
    """Send the release of `hold`, and return whether it was acknowledged. `first` is a blocking caller's own try of it."""
    # The fast path can report neither a failure, nor the result of a transaction that has kept the lock.
    fits_fast_path = hold.outcome is None and hold.kept is None
    entry = release_entry(session.id, hold.token) if fits_fast_path else None
    try:
        request = cleanup.build_release(hold)
        # Another event loop of the client uses its own requester, and cannot wait for the session's future.
        requester = session.requester.find_local() or session.requester
        ended = session.ended if requester is session.requester else None
        final = await requester.send_with_place(
            request, FINISHING, entry=entry, ended=ended, first=first
        )
        response = final.response
        if isinstance(request, CompleteBody) and cleanup.is_result_refused(response):
            give_up_at = requester.clock.now() + session.request_timeout
            await cleanup.release_as_failed(requester, request, give_up_at, ended)
    except HoldfastError as error:
        session.clean_up(hold)
        message = "release of token %d is not acknowledged, retrying in the background: %s"
        session.warn(message, hold.token, error)
        return False
    except BaseException as error:
        session.clean_up(hold)
        if isinstance(error, asyncio.CancelledError):
            await session.wait_for_cleanup(hold)
        raise

    if response.code is None:
        session.forget(hold)
        if not session.is_open:
            session.end_if_retired_and_idle()
        if hold.lenders and not hold.is_attempt:
            await _wait_for_lenders(hold)
        return True
    if response.code in cleanup.HOLD_ENDED_CODES:
        await _follow_end_of_hold(session, hold, response, is_first_copy=not final.may_have_acted)
        return False
    session.warn("release of token %d was refused: %s", hold.token, error_from_response(response))
    session.clean_up(hold)
    return False


async def _wait_for_lenders(hold: ClientHold) -> None:
    """Wait briefly for the release of the lenders that only `hold` still used. The caller may ask for their keys next."""
    for lender in hold.list_with_lenders()[1:]:
        if lender.state == "released":
            lender.session.clean_up(lender)
            await lender.session.wait_for_cleanup(lender)


async def _follow_end_of_hold(
    session: ReleasingSession, hold: ClientHold, refusal: Response, *, is_first_copy: bool
) -> None:
    """Handle the `refusal` of a release whose hold the store no longer has. `is_first_copy` says that no earlier try has acted."""
    ended = decode_problem(refusal.body).ended  # how, if the store remembers it
    cause = f"it had ended before its release ({error_from_response(refusal)})"
    if ended != "completed":  # by a cancelled call
        log_lost_locks([hold], cause)
    if _is_evidence_of_loss(session, hold, ended, is_first_copy=is_first_copy):
        if ended == "forced":
            hold.lose_at_release(LossCode.FORCED, ENDED_BY_OPERATOR)
        else:
            hold.lose_at_release(LossCode.SESSION_ENDED, cause)
        session.call_on_lost(hold)
    session.follow_end_response(hold, refusal)
    session.forget(hold)
    session.end_if_retired_and_idle()
    await asyncio.sleep(0)  # the callbacks begin before the block raises


def _is_evidence_of_loss(
    session: ReleasingSession, hold: ClientHold, ended: str | None, *, is_first_copy: bool
) -> bool:
    """Return whether a refused release shows that the lock was taken away, rather than ended by its holder or after its work.

    Without evidence the block must end normally, or its caller would repeat finished work:

        time 0  the work is finished, and its release takes effect, but the response is lost
        time 1  the lease ends, or the store forgets the release
        time 2  the repeated release is refused

    An attempt of `once` has no need of this, because its completion reports a loss, and its other results must stay.
    """
    if hold.is_attempt or ended == "completed":
        return False
    if ended == "forced":
        return True
    is_own_end = hold.has_tried_completion or session.is_ended_by_client
    return is_first_copy and not is_own_end and session.requester.clock.now() < hold.lease.deadline
