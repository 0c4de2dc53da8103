"""Tests of the program of docs/guide/locks-and-databases.md, whose account is loaded before the lock."""

from __future__ import annotations

from contextlib import ExitStack
from typing import TYPE_CHECKING

import pytest
from sqlalchemy import MetaData, create_engine, select
from sqlalchemy.orm import Session

from holdfast.fencing.sql import SqlGuard, fences_table

from .deposit_races import AMOUNTS, TOTAL, DepositRace
from .page_programs import Edit, apply_edits, import_program, read_blocks

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

pytestmark = pytest.mark.sampled("sqlalchemy_url")

PAGE = "locks-and-databases.md"
(PROGRAM,) = read_blocks(PAGE)
CHANGE = "account.balance += amount"
READS = {
    "no_query": "pass",
    "refresh": "session.refresh(account)",
    "get": "account = session.get(Account, 1)",
    "query": "account = session.scalar(select(Account))",
    "for_update": "account = session.scalar(select(Account).with_for_update())",
    "after_a_fence": "guard.raise_floor(session, 'accounts/1', 1); account = session.scalar(select(Account))",
}


@pytest.fixture
def race(observer, locks, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., int]]:
    """Yield a function that runs two deposits whose account is loaded before the lock, and returns the balance."""

    def run_race(url: str, *edits: Edit, isolation: str | None = "READ COMMITTED") -> int:
        page = import_program(apply_edits(PROGRAM, ("wait=5", "wait=50"), *edits), monkeypatch)
        engine = create_engine(url, isolation_level=isolation)
        stack.callback(engine.dispose)
        fences = MetaData()
        vars(page).update(select=select, guard=SqlGuard(fences_table(fences)))
        for metadata in (page.Base.metadata, fences):
            metadata.create_all(engine)
        with Session(engine) as session, session.begin():
            session.add(page.Account(id=1))

        def deposit(amount: int) -> None:
            with locks.client() as hf, Session(engine) as session:
                page.deposit(hf, session, session.get_one(page.Account, 1), amount)

        deposits = DepositRace(observer, "accounts/1")
        deposits.watch(engine)
        deposits.run(deposit)
        with Session(engine) as session:
            return session.get_one(page.Account, 1).balance

    with ExitStack() as stack:
        yield run_race


def test_program_prints_the_balance_shown(monkeypatch: pytest.MonkeyPatch, capsys) -> None:
    import_program(apply_edits(PROGRAM, ('"__main__"', "__name__")), monkeypatch)
    assert capsys.readouterr().out == "10\n"


def test_sqlite_needs_no_isolation_level(race, tmp_path) -> None:
    assert race(f"sqlite:///{tmp_path}/bank.db", isolation=None) == TOTAL


@pytest.mark.parametrize("read", READS)
def test_both_deposits_count_however_the_block_reads(sqlalchemy_url: str, race, read: str) -> None:
    assert race(sqlalchemy_url, (CHANGE, f"{READS[read]}; {CHANGE}")) == TOTAL


def test_control_with_the_option_false_loses_a_deposit(sqlalchemy_url: str, race) -> None:
    assert race(sqlalchemy_url, ("wait=50", "wait=50, transaction=False")) in AMOUNTS
