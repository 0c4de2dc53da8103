"""The reference model's rules for attempts (the acquires that `once` makes): payload digests and recovery of keys in doubt."""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast_jepsen.model.reference.records import refused

if TYPE_CHECKING:
    from holdfast.table import Refused, Terms
    from holdfast_jepsen.model.reference.records import ModelClosure


def digest_for(key: str, terms: Terms) -> str | None:
    """Return the payload digest if the acquire's terms describe an attempt on `key`, otherwise None."""
    return terms.attempt.digest if terms.attempt and terms.attempt.key == key else None


def can_recover(closure: ModelClosure, terms: Terms) -> bool:
    """Return whether an acquire with these terms is a recovery attempt that may take over a key in doubt."""
    if terms.attempt is None or not terms.attempt.recover or closure.digest is None:
        return False
    return closure.by == "in_doubt" and closure.digest == digest_for(closure.key, terms)


def check_digests(*digests: str | None) -> Refused | None:
    """Return a `payload_mismatch` refusal if the payload digests differ, otherwise None. A missing digest matches any."""
    return refused("payload_mismatch") if len(set(digests) - {None}) > 1 else None
