"""The `provider` and `CardDeclined` that the pages assume. The provider ignores idempotency keys, as if each had expired."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable


class CardDeclined(Exception):
    """The provider refused a charge, and no money moved."""


class Provider:
    """Records every charge and refund. `failure_point` is called before and after money moves."""

    def __init__(self, failure_point: Callable[[str], None] = lambda _: None) -> None:
        self.transfers: list[dict[str, Any]] = []
        self._failure_point = failure_point

    def verify_card(self, payment: str) -> None:
        self._failure_point(f"while verifying the card of {payment}")

    def charge(self, payment: str, amount: int, **_options: object) -> dict[str, Any]:
        return self._transfer(payment=payment, refund_id=None, amount=amount)

    def refund(
        self, payment: str, refund_id: str, amount: int, **_options: object
    ) -> dict[str, Any]:
        return self._transfer(payment=payment, refund_id=refund_id, amount=amount)

    def find(self, payment: str, refund_id: str | None = None) -> dict[str, Any] | None:
        wanted = (payment, refund_id)
        return next(
            (each for each in self.transfers if (each["payment"], each["refund_id"]) == wanted),
            None,
        )

    def _transfer(self, **fields: object) -> dict[str, Any]:
        self._failure_point("before the provider moved money")
        self.transfers.append({"id": f"psp-{len(self.transfers) + 1}", **fields})
        self._failure_point("after the provider moved money")
        return self.transfers[-1]


class AsyncProvider:
    """Makes the methods of a `Provider` awaitable."""

    def __init__(self, provider: Provider) -> None:
        self._provider = provider

    def __getattr__(self, name: str) -> Any:
        async def call(*args: object, **kwargs: object) -> object:
            return getattr(self._provider, name)(*args, **kwargs)

        return call
