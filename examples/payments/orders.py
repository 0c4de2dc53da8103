"""The messages of the service. Decoding validates them, so Stripe never gets an order that the ledger cannot book."""

from typing import Annotated

import msgspec

Id = Annotated[str, msgspec.Meta(pattern=r"\A[A-Za-z0-9_-]{1,64}\Z")]
Cents = Annotated[int, msgspec.Meta(ge=1, le=99_999_999)]


class Order(msgspec.Struct, tag_field="action", tag=str.lower, forbid_unknown_fields=True):
    """The fields of every order. `customer` is Stripe's id, and `amount` is in euro cents."""

    payment: Id
    customer: Id
    amount: Cents

    @property
    def transfer(self) -> tuple[type, str | None]:
        """What tells this order from the other orders of its payment."""
        return type(self), getattr(self, "capture_id", None) or getattr(self, "refund_id", None)

    def to_json(self) -> str:
        """Return the order as a message."""
        return msgspec.json.encode(self).decode()


class Charge(Order):
    """Charge a saved payment method. With `manual`, only authorize the amount."""

    method: Id
    manual: bool = False


class Capture(Order):
    """Capture all or part of an authorized amount, and release the rest."""

    capture_id: Id


class Refund(Order):
    """Pay back all or part of a payment."""

    refund_id: Id


class Dispute(Refund):
    """Money that the customer's bank takes back. It is no message: the webhook builds it, with Stripe's id as `refund_id`."""


decode_order = msgspec.json.Decoder(Charge | Capture | Refund).decode
