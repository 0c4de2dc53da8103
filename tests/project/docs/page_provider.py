"""The `provider` that the pages assume. It ignores idempotency keys, as if each had expired."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable


class Provider:
    """Records every charge and refund. `failure_point` is called before and after money moves.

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

    def _transfer(
        self, payment: str, status: str = "succeeded", **fields: object
    ) -> dict[str, Any]:
        self._failure_point("before the provider moved money")
        if payment in self.refusing and status != "processing":
            self.refusing.remove(payment)
            status, fields["code"] = "failed", "card_declined"
        name = f"psp-{len(self.transfers) + 1}"
        self.transfers.append({"id": name, "payment": payment, "status": status, **fields})
        self._failure_point("after the provider moved money")
        return dict(self.transfers[-1])


class AsyncProvider:
    """Makes the methods of a `Provider` awaitable."""

    def __init__(self, provider: Provider) -> None:
        self._provider = provider

    def __getattr__(self, name: str) -> Any:
        async def call(*args: object, **kwargs: object) -> object:
            return getattr(self._provider, name)(*args, **kwargs)

        return call
