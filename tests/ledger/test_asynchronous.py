"""Tests that `AsyncLedger` gives the same results and errors as `Ledger` without blocking the event loop."""

from __future__ import annotations

from typing import Any

import pytest

from holdfast.fencing import Stale
from holdfast_ledger import AsyncLedger, Duplicate, Ledger

KEY = "payments/1234/collect"
ORDER: dict[str, Any] = {"payment": "p-1", "customer": "1234", "amount": 1999, "currency": "EUR"}


async def test_async_with_opens_ledger_and_closes_connections(target: str) -> None:
    refused: list[Stale] = []
    async with AsyncLedger(target, on_refused=refused.append) as ledger:
        await ledger.raise_floor(KEY, 7)
        assert (await ledger.capture(KEY, **ORDER, fence=7)).fence == 7
        await ledger.refund("r", **ORDER, fence=8)
        with pytest.raises(Duplicate):
            await ledger.capture(KEY, **ORDER, fence=9)
        with pytest.raises(Stale):
            await ledger.raise_floor(KEY, 6)
        opened = ledger._get_or_open_ledger()
    assert opened._database.engine.pool.checkedin() == 0  # type: ignore[attr-defined]
    assert [each.fence for each in refused] == [6]


async def test_async_ledger_reads_match_blocking_ledger(ledger: Ledger) -> None:
    async with AsyncLedger(ledger) as books:
        await books.capture(KEY, **ORDER, fence=7)
        assert await books.payment("p-1") == ledger.payment("p-1")
        assert await books.orders() == {("p-1", "capture")}
        assert await books.floor(KEY) == 7
        assert await books.balances() == ledger.balances()
        assert (await books.check_balanced()).captures == 1
    assert ledger.payment("p-1") is not None
