"""Counts the Python calls of a transaction that has nothing to do with Holdfast, before and after a handler is declared.

    python tests/project/docs/watching_cost.py postgresql+psycopg://app@localhost/empty

The listeners stay until the process ends, so each database needs a process of its own. The output is JSON.
"""

from __future__ import annotations

import gc
import json
import sys
from typing import TYPE_CHECKING

from sqlalchemy import Engine, create_engine, insert, select, update
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import holdfast

if TYPE_CHECKING:
    from collections.abc import Callable

WARM_UP_RUNS = 20
COUNTED_RUNS = 51


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "watching_cost"
    id: Mapped[int] = mapped_column(primary_key=True)
    balance: Mapped[int]


def deposit_with_core(engine: Engine) -> None:
    table = Account.__table__
    with engine.begin() as connection:
        balance = connection.scalar(select(table.c.balance).where(table.c.id == 1))
        connection.execute(update(table).where(table.c.id == 1).values(balance=balance + 1))


def deposit_with_orm(engine: Engine) -> None:
    with Session(engine) as session, session.begin():
        session.get_one(Account, 1).balance += 1


def count_calls(deposit: Callable[[Engine], None], engine: Engine) -> int:
    """Return how many Python functions one transaction calls."""
    calls = 0

    def count(_frame: object, event: str, _argument: object) -> None:
        nonlocal calls
        calls += event == "call"

    sys.setprofile(count)
    try:
        deposit(engine)
    finally:
        sys.setprofile(None)
    return calls


def measure(engine: Engine) -> dict[str, int]:
    """Return the fewest calls of each kind of transaction. A driver makes more whenever it has to wait for its socket."""
    counts = {}
    for name, deposit in (("Core", deposit_with_core), ("ORM", deposit_with_orm)):
        for _ in range(WARM_UP_RUNS):
            deposit(engine)
        counts[name] = min(count_calls(deposit, engine) for _ in range(COUNTED_RUNS))
    return counts


def main(url: str) -> None:
    gc.disable()  # finalizers would count as calls
    engine = create_engine(url)
    Base.metadata.create_all(engine)
    with engine.begin() as connection:
        connection.execute(insert(Account).values(id=1, balance=0))
    with holdfast.connect_sync("memory://") as hf:
        counts = {"undeclared": measure(engine)}
        hf.once("first", transaction=False)(lambda: None)()
        hf.payment(
            "second", find=lambda: None, book=lambda outcome: None, resend_for=0, transaction=False
        )(lambda: None)
        with hf.lock("plain"):
            pass
        counts["unwatched"] = measure(engine)
        hf.once("third")(lambda: None)
        counts["watched"] = measure(engine)
    Base.metadata.drop_all(engine)
    engine.dispose()
    json.dump(counts, sys.stdout)


if __name__ == "__main__":
    main(sys.argv[1])
