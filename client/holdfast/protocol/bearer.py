"""The format and hashing of bearer tokens, shared by the command line, the client and the server."""

from __future__ import annotations

import hashlib
from typing import Final

BEARER_PREFIX: Final = "holdfast_"
"""Prefix of generated bearer tokens, by which secret scanners can recognize them."""

RANDOM_BYTES: Final = 32
"""The number of random bytes in a generated token or secret."""

BEARER_BYTES_MAX: Final = 512
"""The maximum length of a bearer token in bytes. Generated tokens have 52."""


def find_bearer_token_error(token: str) -> str | None:
    """Return why a bearer token is malformed, as a phrase to follow "the bearer token", or None."""
    if not token.strip():
        return "is empty"
    if len(token.encode("utf-8", "surrogateescape")) > BEARER_BYTES_MAX:
        return f"is longer than {BEARER_BYTES_MAX} bytes, the maximum that a node accepts"
    if not token.isascii() or not token.isprintable():
        return "has characters that are invalid in an HTTP header; use printable ASCII"
    return None


def hash_token(token: str) -> str:
    """Return the SHA-256 digest of a bearer token in hexadecimal."""
    return hashlib.sha256(token.encode()).hexdigest()
