"""The messages of the service. Decoding validates them, so the provider never gets an order that the ledger cannot book."""

from typing import Annotated

import msgspec

Id = Annotated[str, msgspec.Meta(pattern=r"\A[A-Za-z0-9_-]{1,64}\Z")]
Cents = Annotated[int, msgspec.Meta(ge=1, le=10**9)]


class Collect(msgspec.Struct, tag_field="action", tag="collect", forbid_unknown_fields=True):
    """An order to charge a customer, in euro cents."""

    payment: Id
    customer: Id
    amount: Cents


class Refund(msgspec.Struct, tag_field="action", tag="refund", forbid_unknown_fields=True):
    """An order to pay back part of a payment. The sender chooses `refund_id`."""

    payment: Id
    refund_id: Id
    customer: Id
    amount: Cents
