"""Detection of secret values that print as a mask, such as pydantic's `SecretStr`, without importing their libraries."""

from __future__ import annotations

import re
from typing import Final

MASK: Final = re.compile(r"\*{3,}|•{3,}|[<\[](?i:redacted|hidden|masked|secret)[>\]]")
"""The texts that commonly stand for a secret."""


def is_secret_class(kind: type) -> bool:
    """Return whether `kind` has the interface of pydantic's `SecretStr`, `SecretBytes` and `Secret`."""
    return hasattr(kind, "get_secret_value")


def is_secret(value: object) -> bool:
    """Return whether `value` hides its content when printed, like pydantic's `SecretStr` or a `str` subclass that prints a mask."""
    kind = type(value)
    if is_secret_class(kind):
        return True
    if kind is str or not issubclass(kind, str):
        return False
    mask = MASK.search(f"{value} {value!s} {value!r}")
    return mask is not None and mask[0] not in str.__str__(value)
