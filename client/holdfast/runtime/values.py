"""The `@value` decorator for records whose immutability is enforced by the type checker.

Invariant: mypy checks it, so the interpreter need not. A frozen dataclass sets each field through `object.__setattr__`, which
makes it five times as slow to create as an ordinary one (ten fields: 1.6 against 0.3 microseconds), and a lock cycle creates a
dozen. Type checkers see these records as frozen; assigning to a field of one is an error of `make check`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeVar, dataclass_transform

T = TypeVar("T")


@dataclass_transform(frozen_default=True)
def value(cls: type[T]) -> type[T]:
    """Turn a class into a slotted, hashable dataclass that type checkers treat as frozen."""
    return dataclass(slots=True, unsafe_hash=True)(cls)
