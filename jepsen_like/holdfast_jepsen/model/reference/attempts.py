"""The reference model's rules for attempts: the acquires with which `once`, the client's run-once decorator, guards a call.

An attempt carries a digest of the call's arguments, which must match that of other attempts on the key. If an attempt is
interrupted, its key is "in doubt" (the call may or may not have had its effect), and only a recovery attempt may acquire it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast_jepsen.model.reference.records import refused

if TYPE_CHECKING:
    from holdfast.table import Refused, Terms
    from holdfast_jepsen.model.reference.records import ModelClosure


def digest_for(key: str, terms: Terms) -> str | None:
    """Return the digest of the call's arguments if an acquire with the options `terms` guards a `once` call on `key`, else None."""
    return terms.attempt.digest if terms.attempt and terms.attempt.key == key else None


def can_recover(closure: ModelClosure, terms: Terms) -> bool:
    """Return whether an acquire with the options `terms` may take over a key that an interrupted `once` call has left blocked.

    The acquire must ask for recovery, and carry the same digest of the call's arguments as the interrupted call.
    """
    if terms.attempt is None or not terms.attempt.recover or closure.digest is None:
        return False
    return closure.by == "in_doubt" and closure.digest == digest_for(closure.key, terms)


def check_digests(*digests: str | None) -> Refused | None:
    """Return a `payload_mismatch` refusal if the payload digests differ, otherwise None. A missing digest matches any."""
    return refused("payload_mismatch") if len(set(digests) - {None}) > 1 else None
