"""Tests that the ledger agrees with a naive reference model on random sequences of operations."""

from __future__ import annotations

from functools import partial

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    invariant,
    rule,
    run_state_machine_as_test,
)

from holdfast.fencing import Stale
from holdfast_ledger import Duplicate, Ledger, NotCaptured, RefundRefused
from holdfast_ledger.schema import metadata

KEYS = st.lists(st.sampled_from(["a", "b", "c"]), min_size=1, max_size=3)
FENCES = st.integers(1, 12)
PAYMENTS = st.sampled_from(["p1", "p2", "p3"])
AMOUNTS = st.integers(1, 3)
CURRENCIES = st.sampled_from(["EUR", "USD"])


class LedgerModel(RuleBasedStateMachine):
    """A Hypothesis state machine that compares the ledger with a model made of dictionaries."""

    def __init__(self, target: str) -> None:
        super().__init__()
        self.ledger = Ledger(target)
        with self.ledger._database.engine.begin() as connection:
            for table in reversed(metadata.sorted_tables):
                connection.execute(table.delete())
        self.floors: dict[str, int] = {}
        self.payments: dict[tuple[str, str], tuple[int, str]] = {}
        self.balances: dict[tuple[str, str], int] = {}

    def teardown(self) -> None:
        self.ledger.close()

    def expected(
        self, keys: list[str], payment: str, action: str, amount: int, currency: str, fence: int
    ) -> type | None:
        """Return the error type that the ledger must raise for a booking, or None if it must record the booking."""
        if any(self.floors.get(key, 0) > fence for key in keys):
            return Stale
        if (payment, action) in self.payments:
            return Duplicate
        if action != "capture":
            captured = self.payments.get((payment, "capture"))
            if captured is None:
                return NotCaptured
            refunded = sum(
                booked
                for (name, kind), (booked, _) in self.payments.items()
                if name == payment and kind != "capture"
            )
            if captured[1] != currency or captured[0] < refunded + amount:
                return RefundRefused
        return None

    @rule(keys=KEYS, fence=FENCES)
    def raise_floor(self, keys: list[str], fence: int) -> None:
        stale = any(self.floors.get(key, 0) > fence for key in keys)
        try:
            self.ledger.raise_floor(keys, fence)
        except Stale:
            assert stale
        else:
            assert not stale
            self.floors.update(dict.fromkeys(keys, fence))

    @rule(
        keys=KEYS,
        payment=PAYMENTS,
        action=st.sampled_from(["capture", "refund", "refund/a", "refund/b"]),
        amount=AMOUNTS,
        currency=CURRENCIES,
        fence=FENCES,
    )
    def move(
        self, keys: list[str], payment: str, action: str, amount: int, currency: str, fence: int
    ) -> None:
        expected = self.expected(keys, payment, action, amount, currency, fence)
        refund = partial(self.ledger.refund, refund_id=action.partition("/")[2] or None)
        call = self.ledger.capture if action == "capture" else refund
        try:
            call(keys, payment=payment, customer="c", amount=amount, currency=currency, fence=fence)
        except (Stale, Duplicate, NotCaptured, RefundRefused) as error:
            actual: type | None = type(error)
        else:
            actual = None
        assert actual is expected
        if actual is not None:
            return
        self.floors.update(dict.fromkeys(keys, fence))
        self.payments[payment, action] = (amount, currency)
        signed = amount if action == "capture" else -amount
        for account, change in (("customers/c", -signed), ("revenue", signed)):
            self.balances[account, currency] = self.balances.get((account, currency), 0) + change

    @rule(payment=PAYMENTS, refund_id=st.sampled_from(["", "/a", "/b"]), amount=AMOUNTS)
    def capture_and_refund(self, payment: str, refund_id: str, amount: int) -> None:
        """Capture and refund a payment, to reach the refund limit that random operations seldom reach."""
        self.move(["never stale"], payment, "capture", 3, "EUR", 1)
        self.move(["never stale"], payment, "refund" + refund_id, amount, "EUR", 1)

    @invariant()
    def books_agree(self) -> None:
        assert self.ledger.balances() == self.balances
        books = self.ledger.check_balanced()
        assert books.captures + books.refunds == len(self.payments)
        assert {key: self.ledger.floor(key) for key in "abc"} == {
            key: self.floors.get(key) for key in "abc"
        }


@pytest.mark.slow
@pytest.mark.parametrize(
    "target",
    [
        "sqlite",
        pytest.param(
            "postgresql", marks=[pytest.mark.needs("postgres_server"), pytest.mark.release]
        ),
    ],
    indirect=True,
)
def test_ledger_matches_reference_model(target: str) -> None:
    run_state_machine_as_test(
        lambda: LedgerModel(target),
        settings=settings(max_examples=12, stateful_step_count=25, deadline=None, derandomize=True),
    )
