"""The `@hashable_dataclass` decorator for records whose immutability is enforced by the type checker.

A frozen dataclass is five times as slow to create as a plain one (1.6 versus 0.3 microseconds for ten fields), and a lock cycle
creates a dozen records. These records are therefore frozen only for mypy.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import dataclass_transform


@dataclass_transform(frozen_default=True)
def hashable_dataclass[T](cls: type[T]) -> type[T]:
    """Turn a class into a slotted, hashable dataclass that type checkers treat as frozen."""
    return dataclass(slots=True, unsafe_hash=True)(cls)
