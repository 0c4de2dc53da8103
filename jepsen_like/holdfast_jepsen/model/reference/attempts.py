"""The model's admission rules for attempts. Every count is recomputed from the holds and closures."""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast import wire
from holdfast_jepsen.model.reference.records import refused

if TYPE_CHECKING:
    from holdfast.table import Refused, Terms
    from holdfast_jepsen.model.reference.records import ModelClosure
    from holdfast_jepsen.model.reference.table import Table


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


def record_sizes(table: Table) -> dict[str, int]:
    """Return the bytes that each key occupies or reserves among the done records."""
    closures = [*table.closures, *table.lapsed]
    sizes = {c.key: 0 for c in closures if c.digest is not None}
    sizes |= {c.key: len(c.result.encode()) for c in closures if c.result is not None}
    return sizes | {r.keys[0]: wire.RESULT_BYTES_MAX for r in table.held() if r.terms.attempt}


def check_room(table: Table, keys: tuple[str, ...], size: int) -> Refused | None:
    """Refuse to give each of `keys` a record of `size` bytes beyond the limits. What does not grow always fits."""
    before = record_sizes(table)
    after = before | dict.fromkeys(keys, size)
    if len(after) > max(table.limits.done_max, len(before)):
        return refused("limit_reached", limit="done_max")
    if sum(after.values()) > max(table.limits.done_bytes_max, sum(before.values())):
        return refused("limit_reached", limit="done_bytes_max")
    return None
