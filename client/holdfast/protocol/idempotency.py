"""The derivation of provider idempotency keys, for nodes and clients. docs/reference/once-protocol.md has the rules.

Invariant: the derivation never changes. If a retry had a different idempotency key, the provider would charge again.
"""

from __future__ import annotations

import hashlib
import hmac
from typing import Final

NAMESPACE_BYTES: Final = bytes.fromhex("8a9b6c3e52f15d0a9f273f6b1a7c4e55")
DIGEST_CHARACTERS: Final = 40
"""Hex digits of the hash in an idempotency key; 160 bits make collisions negligible."""


def derive_attempt_key(key: str, generation: int | None) -> str:
    """Derive the provider idempotency key for the lock `key`. Retries get the same value until `generation` changes."""
    action = "once" if generation is None else f"once/{generation}"
    return convert_to_uuid(derive_text_key(key, action))


def derive_text_key(payment: str, action: str, secret: bytes | None = None) -> str:
    """Hash `action` and `payment` into an idempotency key. Length prefixes make ("a", "bc") differ from ("ab", "c")."""
    name = b""
    for part in (action.encode(), payment.encode()):
        name += len(part).to_bytes(8, "big") + part
    digest = hashlib.sha256(name) if secret is None else hmac.new(secret, name, hashlib.sha256)
    return f"holdfast-{digest.hexdigest()[:DIGEST_CHARACTERS]}"


def convert_to_uuid(name: str) -> str:
    """Return the version 5 UUID of `name` (RFC 9562). This package must be deterministic, so it may not import `uuid`."""
    raw = bytearray(hashlib.sha1(NAMESPACE_BYTES + name.encode(), usedforsecurity=False).digest())
    raw[6] = raw[6] & 0x0F | 0x50  # the version
    raw[8] = raw[8] & 0x3F | 0x80  # the variant
    text = raw.hex()
    return f"{text[:8]}-{text[8:12]}-{text[12:16]}-{text[16:20]}-{text[20:32]}"
