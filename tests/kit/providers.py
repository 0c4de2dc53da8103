"""Fake payment providers. They ignore idempotency keys, so their records show every repeated charge."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import holdfast

if TYPE_CHECKING:
    from collections.abc import Callable


@dataclass
class OnceProvider:
    """A provider for `once` that records `charges` and `searches`. A search raises the next of `search_errors`, if there is one."""

    charges: list[str] = field(default_factory=list)
    searches: list[str] = field(default_factory=list)
    search_errors: list[Exception] = field(default_factory=list)

    def charge(self, payment: str) -> int:
        self.charges.append(payment)
        return len(self.charges)

    def find(self, payment: str) -> int | holdfast.NotDone:
        self.searches.append(payment)
        if self.search_errors:
            raise self.search_errors.pop(0)
        return self.charges.index(payment) + 1 if payment in self.charges else holdfast.NOT_DONE

    def handler(self, client: Any, *, verify: bool = True) -> Any:
        return client.once("{payment}", recover=self.find, verify=verify)(self.charge)


class PaymentProvider:
    """The `provider` of the manual's `payment` handlers, which records every charge and refund.

    `failure_point` is called before and after money moves.
    It records and returns a failed transfer for the next request of each payment in `refusing`.
    A charge has `first_status` until `decide_charges`.
    """

    def __init__(self, failure_point: Callable[[str], None] = lambda _: None) -> None:
        self.transfers: list[dict[str, Any]] = []
        self.refusing: set[str] = set()
        self.first_status = "succeeded"
        self._failure_point = failure_point

    def verify_card(self, payment: str) -> None:
        self._failure_point(f"while verifying the card of {payment}")

    def charge(self, payment: str, amount: int, **_options: object) -> dict[str, Any]:
        fields = {"part": None, "amount": amount, "currency": "EUR"}
        return self._transfer(payment, self.first_status, **fields)

    def decide_charges(self, status: str) -> None:
        for each in self.transfers:
            if each["status"] == "processing":
                each |= {"status": status, "code": "no_funds" if status == "failed" else None}

    def refund(
        self, payment: str, refund_id: str, amount: int, **_options: object
    ) -> dict[str, Any]:
        return self._transfer(payment=payment, part=refund_id, amount=amount)

    def find(self, payment: str, part: str | None = None) -> dict[str, Any] | None:
        wanted = (payment, part)
        return next(
            (dict(each) for each in self.transfers if (each["payment"], each["part"]) == wanted),
            None,
        )

    def list_changed_payments(self, since: object) -> list[str]:
        return [each["payment"] for each in self.transfers]

    def net_amount(self, payment: str) -> int:
        moved = (
            each
            for each in self.transfers
            if (each["payment"], each["status"]) == (payment, "succeeded")
        )
        return sum(-each["amount"] if each["part"] else each["amount"] for each in moved)

    def build_id(self, payment: str) -> str:
        return f"psp-{len(self.transfers) + 1}"

    def _transfer(
        self, payment: str, status: str = "succeeded", **fields: object
    ) -> dict[str, Any]:
        self._failure_point("before the provider moved money")
        if payment in self.refusing and status != "processing":
            self.refusing.remove(payment)
            status, fields["code"] = "failed", "card_declined"
        name = self.build_id(payment)
        self.transfers.append({"id": name, "payment": payment, "status": status, **fields})
        self._failure_point("after the provider moved money")
        return dict(self.transfers[-1])


class AsyncPaymentProvider:
    """Makes the methods of a `PaymentProvider` awaitable."""

    def __init__(self, provider: PaymentProvider) -> None:
        self._provider = provider

    def __getattr__(self, name: str) -> Any:
        async def call(*args: object, **kwargs: object) -> object:
            return getattr(self._provider, name)(*args, **kwargs)

        return call
