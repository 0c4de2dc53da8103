"""Tests of the argument forms that the ledger accepts: grants, UUIDs, refund ids, currencies and `exist_ok`."""

from __future__ import annotations

from typing import Any
from uuid import UUID

import pytest

from holdfast.fencing import Stale
from holdfast.testing import Cluster
from holdfast_ledger import REFUND, Duplicate, Ledger

ORDER: dict[str, Any] = {"payment": "p", "customer": "c", "amount": 100, "currency": "EUR"}


def test_repeated_capture_with_exist_ok_returns_the_original_record_to_a_later_holder(
    ledger: Ledger, holdfast_cluster: Cluster
) -> None:
    hf = holdfast_cluster.connect_sync()
    with hf.lock(["a", "b"]) as first:
        booked = ledger.capture(first, **ORDER, exist_ok=True)
    with hf.lock(["a", "b"]) as second:
        assert ledger.capture(second, **ORDER, exist_ok=True) == booked
        assert ledger.floor("a") == ledger.floor("b") == second.fence
        with pytest.raises(Duplicate, match="differs in amount"):
            ledger.capture(second, **(ORDER | {"amount": 5}), exist_ok=True)
    with pytest.raises(Stale):
        ledger.capture(first, **ORDER, exist_ok=True)
    assert ledger.check_balanced().entries == 2


async def test_write_raises_type_error_unless_exactly_one_fence_is_given(
    holdfast_cluster: Cluster,
) -> None:
    hf = holdfast_cluster.connect()
    with Ledger("sqlite://") as ledger:
        async with hf.lock("k") as grant, hf.semaphore("s", 2) as slot:
            for arguments in (("k",), (slot,), (grant, 99)):
                with pytest.raises(TypeError, match="fence"):
                    ledger.raise_floor(*arguments)
            ledger.raise_floor(grant)
        assert ledger.floor("k") == grant.fence


def test_a_uuid_and_its_text_are_the_same_id(ledger: Ledger) -> None:
    payment, customer, refund = (UUID(int=0xABC + number) for number in range(3))
    order = ORDER | {"payment": payment, "customer": customer, "fence": 1}
    sample_as_json_lines = order | {"payment": str(payment), "customer": str(customer)}
    assert ledger.capture("k", **order) == ledger.payment(payment) == ledger.payment(str(payment))
    booked = ledger.refund("k", **order, refund_id=refund)
    assert (
        ledger.refund("k", **sample_as_json_lines, refund_id=str(refund), exist_ok=True) == booked
    )
    assert ledger.payment(payment, REFUND, refund_id=refund) == booked
    assert (ledger.refunds(payment), ledger.refundable(payment)) == ((booked,), 0)


@pytest.mark.parametrize(
    "refund_id", ["", "x" * 257, "a\0", 0, b"r"], ids=lambda id_: repr(id_)[:8]
)
def test_an_invalid_refund_id_is_refused(refund_id: Any) -> None:
    with Ledger("sqlite://") as ledger, pytest.raises((TypeError, ValueError), match="refund_id"):
        ledger.refund("k", **ORDER, fence=1, refund_id=refund_id)


def test_looking_up_capture_by_refund_id_raises_value_error() -> None:
    """Asking the ledger for a charge by a refund id must raise an error instead of returning None.

    Such a lookup could never match, and a caller could mistake None for "not refunded yet".
    """
    with Ledger("sqlite://") as ledger, pytest.raises(ValueError, match="action='refund'"):
        ledger.payment("p", refund_id="r")


def test_currency_outside_iso_4217_is_booked_silently(caplog: pytest.LogCaptureFixture) -> None:
    with Ledger("sqlite://") as ledger:
        ledger.capture("k", **(ORDER | {"currency": "BTC"}), fence=1)
        assert ledger.check_balanced().captures == 1
    assert not caplog.messages
