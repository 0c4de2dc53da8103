"""Tests of the order and the timeout with which transactions get the connections of a limited ledger."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy.exc import TimeoutError as PoolTimeoutError

from holdfast_ledger import Ledger, connection_line
from kit.waiting import block_until


def test_thread_that_returns_the_connection_does_not_overtake_a_waiting_one(postgres_url):
    order = []
    with Ledger(f"{postgres_url}?max_connections=1") as ledger, ThreadPoolExecutor(1) as other:
        database = ledger._database

        def let_another_wait(_connection):
            other.submit(database.read_txn, lambda _: order.append("waiting"))
            block_until(lambda: len(database._line._line.get()) == 2)

        database.read_txn(let_another_wait)
        database.read_txn(lambda _: order.append("returning"))
    assert order == ["waiting", "returning"]


def test_wait_that_times_out_names_the_limit_and_leaves_the_line(monkeypatch):
    monkeypatch.setattr(connection_line, "WAIT_SECONDS", 0)
    line = connection_line.ConnectionLine(2)
    for _ in range(2):
        with (
            line.take_turn(),
            line.take_turn(),
            pytest.raises(PoolTimeoutError, match="max_connections=2"),
            line.take_turn(),
        ):
            pass
