"""Idempotency keys for payment providers, which never check a fence.

The rule: the key is made from the payment alone. Every holder that works on a payment, stale or current, sends the same key, so
the provider treats their calls as one. If the token were part of the key, each holder would pay once more. If another attempt is
intended (a card was declined, and the customer tries again), use a new payment, or put a number of the attempt into `action`.
That number must come from YOUR database, never from the lock.

Providers store a key for a limited time (some only for hours). After an unclean end, ask the provider what it has received before
you send anything again.
"""

from __future__ import annotations

import hashlib
import hmac
import uuid
from typing import Final

__all__ = ["NAMESPACE", "TEXT_CHARACTERS", "UUID_CHARACTERS", "idempotency_key", "idempotency_uuid"]

_DIGEST_CHARACTERS: Final = 40
"""160 bits: no two payments share a key."""

TEXT_CHARACTERS: Final = len("holdfast-") + _DIGEST_CHARACTERS
"""How long `idempotency_key` is (49). Stripe takes 255 characters, Adyen 64, Plaid 50 for a refund."""

UUID_CHARACTERS: Final = 36
"""How long `idempotency_uuid` is. For providers that want a UUID, or take fewer characters (Square: 45, PayPal: 38)."""

NAMESPACE: Final = uuid.UUID("8a9b6c3e-52f1-5d0a-9f27-3f6b1a7c4e55")
"""The namespace of `idempotency_uuid`. Never change it: another one would give every payment another key."""


def idempotency_key(payment: str | uuid.UUID, action: str, *, secret: bytes | None = None) -> str:
    """Return the idempotency key of `action` ("capture", "refund", or a caller's own) on `payment`: the same for ever.

    49 characters: letters, digits and one `-`. `payment` is the id of the payment, or the key of its lock if there is a lock for
    each payment. It is a hash, so that a payment id that is personal data does not travel in a header. Somebody who guesses the
    id can check the guess, unless a `secret` is given, which makes it an HMAC. Keep that secret as long as the payments: another
    one gives other keys. A UUID gives the same key as its text. Raises `TypeError` for other types, such as a token.
    """
    name = _name(str(payment) if isinstance(payment, uuid.UUID) else payment, action)
    digest = hashlib.sha256(name) if secret is None else hmac.new(secret, name, hashlib.sha256)
    return f"holdfast-{digest.hexdigest()[:_DIGEST_CHARACTERS]}"


def idempotency_uuid(payment: str | uuid.UUID, action: str, *, secret: bytes | None = None) -> str:
    """Return the same name as a UUID of version 5 (RFC 9562): 36 characters, 122 bits.

    Any language computes the same one: in `NAMESPACE`, from the text that `idempotency_key` returns.
    """
    return str(uuid.uuid5(NAMESPACE, idempotency_key(payment, action, secret=secret)))


def _name(payment: str, action: str) -> bytes:
    """The length of each part stands before it: ("a", "bc") and ("ab", "c") differ."""
    name = b""
    for part in (action, payment):
        if not isinstance(part, str):
            raise TypeError(
                f"an idempotency key is made from text, not from {part!r}: a token or a fence would pay once for each holder"
            )
        if not part:
            raise ValueError("an idempotency key needs the payment and the action")
        raw = part.encode()
        name += len(raw).to_bytes(8, "big") + raw
    return name
