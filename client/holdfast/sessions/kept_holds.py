"""Attempts whose call has ended inside a transaction of the application, which keeps their hold until it ends.

The transaction is one more user of the hold, so the driver of the call leaves without a release. Its caller may ask for one of
the further keys again, and would wait for itself:

    time 0  a view collects payment 1, with the customer's key as a further key, which its transaction now keeps
    time 1  it collects payment 2 of that customer: only the payment's key is acquired, and the customer's is borrowed
    time 2  that body commits: the first hold must last, and ends when the borrower does
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping

    from holdfast.grant import Grant
    from holdfast.sessions.hold import ClientHold


def show_borrowed_keys(
    grant: Grant, keys: tuple[str, ...], lenders: Mapping[str, ClientHold]
) -> None:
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
