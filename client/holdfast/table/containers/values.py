"""The base class for the lock table's immutable records.

A lock cycle creates a dozen records, so they must be cheap. msgspec builds a ten-field struct in 0.3 microseconds; a dataclass
with slots takes 1.3, and a frozen one four times that. `gc=False` is safe because values cannot form reference cycles.
"""

from __future__ import annotations

from msgspec import Struct


class ImmutableRecord(Struct, frozen=True, gc=False):
    """An immutable record, compared and hashed by its fields. Subclasses repeat `frozen` for the type checker."""
