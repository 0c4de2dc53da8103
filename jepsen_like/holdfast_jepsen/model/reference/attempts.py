"""The model's admission rules for attempts."""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast_jepsen.model.reference.records import refused

if TYPE_CHECKING:
    from holdfast.table import Refused, Terms
    from holdfast_jepsen.model.reference.records import ModelClosure


def digest_for(key: str, terms: Terms) -> str | None:
    """Return the digest if these terms are an attempt at `key`."""
    return terms.attempt.digest if terms.attempt and terms.attempt.key == key else None


def recovers(closure: ModelClosure, terms: Terms) -> bool:
    """Return whether a request on these terms may take over the closed key."""
    if terms.attempt is None or not terms.attempt.recover or closure.digest is None:
        return False
    return closure.by == "in_doubt" and closure.digest == digest_for(closure.key, terms)


def mismatch(*digests: str | None) -> Refused | None:
    """Refuse different digests. A missing digest matches any."""
    return refused("payload_mismatch") if len(set(digests) - {None}) > 1 else None
