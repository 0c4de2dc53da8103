"""Idempotency keys for payment providers, which never check a fence.

The key is made from the payment alone. Every holder that works on a payment, stale or current, sends the same key, so
the provider treats their calls as one. If the token were part of the key, each holder would pay once more. If another attempt is
intended (a card was declined, and the customer tries again), use a new payment, or put a number of the attempt into `action`.
That number must come from YOUR database, never from the lock.

Providers store a key for a limited time (some only for hours). After an unclean end, ask the provider what it has received before
you send anything again.
"""

from __future__ import annotations

import uuid
from typing import Final

from holdfast.protocol import idempotency as derivation

__all__ = ["NAMESPACE", "TEXT_CHARACTERS", "UUID_CHARACTERS", "idempotency_key", "idempotency_uuid"]

TEXT_CHARACTERS: Final = len("holdfast-") + derivation.DIGEST_CHARACTERS
"""The length of an `idempotency_key` (49). Stripe accepts 255 characters, Adyen 64, and Plaid 50 for a refund."""

UUID_CHARACTERS: Final = 36
"""The length of an `idempotency_uuid`, which fits providers with shorter limits (Square: 45, PayPal: 38)."""

NAMESPACE: Final = uuid.UUID(bytes=derivation.NAMESPACE_BYTES)
"""The namespace of `idempotency_uuid`. Never change it: another one would give every payment another key."""


def idempotency_key(payment: str | uuid.UUID, action: str, *, secret: bytes | None = None) -> str:
    """Derive a stable idempotency key for an action on a payment.

    The key is a hash, so a payment id that is personal data is not sent in a header.

    Args:
        payment: The payment id, or its lock key if each payment has its own lock. A UUID gives the same key as its text.
        action: The operation, such as "capture". Give each partial refund its own, such as "refund/r-1".
        secret: Makes the hash an HMAC, so that a guessed id cannot be confirmed. Keep the secret as long as the payments:
            another one gives different keys.

    Returns:
        49 characters: letters, digits and one `-`. That fits the limits of Stripe (255) and Adyen (64).

    Raises:
        TypeError: The payment or the action is not text, for example a token.
        ValueError: The payment or the action is empty.
    """
    payment = str(payment) if isinstance(payment, uuid.UUID) else payment
    for part in (action, payment):
        if not isinstance(part, str):
            raise TypeError(
                f"an idempotency key is made from text, not from {part!r}. If that is the payment's id, pass str(id). "
                "Never pass a token or a fence, which would pay once for each holder"
            )
        if not part:
            raise ValueError("an idempotency key needs the payment and the action")
    return derivation.derive_text_key(payment, action, secret)


def idempotency_uuid(payment: str | uuid.UUID, action: str, *, secret: bytes | None = None) -> str:
    """Derive a stable idempotency key in the form of a version 5 UUID (RFC 9562).

    Other languages can compute it from `NAMESPACE` and the result of `idempotency_key`.

    Args:
        payment: The payment id.
        action: The operation, such as "capture" or "refund".
        secret: An optional HMAC secret, as for `idempotency_key`.

    Returns:
        The UUID as 36 characters, which also fits Square's limit of 45.

    Raises:
        TypeError: The payment or the action is not text.
        ValueError: The payment or the action is empty.
    """
    return derivation.convert_to_uuid(idempotency_key(payment, action, secret=secret))
