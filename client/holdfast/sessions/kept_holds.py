"""Attempts whose call has ended inside a transaction of the application, which keeps their hold until it ends.

The transaction is one more user of the hold, so the driver of the call leaves without a release. Its caller may ask for one of
the further keys again, and would wait for itself:

    time 0  a view collects payment 1, with the customer's key as a further key, which its transaction now keeps
    time 1  it collects payment 2 of that customer: only the payment's key is acquired, and the customer's is borrowed
    time 2  that body commits: the first hold must last, and ends when the borrower does

A hold that was lost or whose client has closed may still exist at the store. No code runs under it, so it can be ended by token.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast.sessions import cleanup

if TYPE_CHECKING:
    from collections.abc import Mapping

    from holdfast.core import ClientCore
    from holdfast.grant import Grant
    from holdfast.sessions.hold import Hold


async def release_kept_hold(core: ClientCore, hold: Hold) -> bool:
    """End a transaction's use of a hold. Return whether the store has acknowledged its end, or a borrower will send that."""
    core.requester.bind_loop()
    if not hold.leave(hold.kept):
        return hold.remaining() > 0.0
    if hold.state != "lost" and await hold.session.release(hold):
        return True
    if hold.state != "lost":
        return False
    give_up_at = core.requester.clock.now() + core.settings.timeout
    request = cleanup.build_release(hold)
    return (await cleanup.send_with_fallback(core.requester, request, give_up_at)).code is None


def show_borrowed_keys(grant: Grant, keys: tuple[str, ...], lenders: Mapping[str, Hold]) -> None:
    """Let a grant stand for the requested keys. Its token is the highest of the transaction, so that no fence refuses it."""
    uses = [each.kept for each in lenders.values() if each.kept is not None]
    grant.token = max(grant.token, *(each.newest_token for each in uses))
    for each in uses:
        each.newest_token = grant.token
    grant.keys = keys
    own = {key: fence for key, fence in grant.fences.items() if key in keys}
    grant.fences = own | dict.fromkeys(lenders, grant.token)
    grant.previous_by_key = {key: grant.previous_by_key.get(key) for key in keys}
    grant.checkpoint_by_key = {key: grant.checkpoint_by_key.get(key) for key in keys}
