"""Tests of the idempotency keys for payment providers, which must be stable across lock holders and releases."""

from __future__ import annotations

import uuid

import pytest

from holdfast.fencing.idempotency import (
    NAMESPACE,
    TEXT_CHARACTERS,
    UUID_CHARACTERS,
    idempotency_key,
    idempotency_uuid,
)
from holdfast_ledger import idempotency_key as of_the_ledger

SECRET = b"kept as long as the payments"


def test_idempotency_key_matches_pinned_values() -> None:
    """The idempotency key that is derived from a payment id must never change between versions of Holdfast.

    Otherwise the provider would not recognize a retry after an upgrade, and could charge an unfinished payment again.
    """
    assert idempotency_key("p-1", "capture") == "holdfast-375be3ef9a0a811326ef191e9e8aba46b141f777"
    assert idempotency_uuid("p-1", "capture") == "3ab24574-898b-5fb5-8752-609139251a6c"
    assert (
        idempotency_key("p-1", "capture", secret=b"s")
        == "holdfast-bbda7fd253cb653129856a220195e6e4eb3a66c8"
    )
    assert idempotency_uuid("p-1", "capture", secret=b"s") == "0a999ef9-0e3d-5bb6-953b-03c5a3d85932"
    assert of_the_ledger is idempotency_key


def test_idempotency_key_differs_by_payment_action_and_secret() -> None:
    pairs = [("p-1", "capture"), ("p-1", "refund"), ("bc", "a"), ("c", "ab"), ("p-1", "capture/2")]
    for make in (idempotency_key, idempotency_uuid):
        names = [make(*pair, secret=secret) for pair in pairs for secret in (None, SECRET, b"x")]
        assert len(set(names)) == len(names)


def test_idempotency_key_and_uuid_have_fixed_length() -> None:
    for payment in ("x", "x" * 10_000, "Zoë"):
        assert len(idempotency_key(payment, "capture")) == TEXT_CHARACTERS == 49
        assert len(idempotency_uuid(payment, "capture")) == UUID_CHARACTERS == 36


def test_idempotency_uuid_is_uuid5_of_text_key() -> None:
    made = uuid.UUID(idempotency_uuid("p-1", "capture"))
    assert made.version == 5
    assert made == uuid.uuid5(NAMESPACE, idempotency_key("p-1", "capture"))


@pytest.mark.parametrize("payment", [34, None, b"p-1"])
def test_fencing_token_as_payment_id_raises_type_error(payment: object) -> None:
    """A fencing token differs for each lock holder, so an idempotency key derived from it would allow double payments."""
    with pytest.raises(TypeError, match="once for each holder"):
        idempotency_key(payment, "capture")  # type: ignore[arg-type]


@pytest.mark.parametrize(("payment", "action"), [("", "capture"), ("p-1", "")])
def test_empty_payment_or_action_is_rejected(payment: str, action: str) -> None:
    """Deriving an idempotency key from an empty payment id must fail, or different payments could share one key."""
    with pytest.raises(ValueError, match="needs the payment and the action"):
        idempotency_key(payment, action)


def test_uuid_and_its_string_give_same_idempotency_key() -> None:
    """A payment id must give the same idempotency key as a `UUID` and as a string, since workers may use either form."""
    payment = uuid.UUID(int=0xABC)
    for make in (idempotency_key, idempotency_uuid):
        assert make(payment, "capture") == make(str(payment), "capture")
