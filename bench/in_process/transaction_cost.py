"""What a transaction of SQLAlchemy or Django pays for Holdfast: without a client, beside one, and under a lock.

    python bench/in_process/transaction_cost.py
    python bench/in_process/transaction_cost.py --url postgresql+psycopg://app@localhost/empty

The transaction reads one row, updates it and commits. The default database is SQLite in memory, which makes Holdfast's share
as large as it can be. Django always uses that database, and the locks are in memory too.

Rule: the fewest calls of Python functions in all threads, and the least CPU time of the process, so that a busy machine spoils
little. Listeners stay until their process ends, so each setting has a process of its own, and these take turns.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import gc
import json
import threading
import time
from concurrent.futures import ProcessPoolExecutor
from typing import TYPE_CHECKING, Any

import django
from django.conf import settings
from django.db import connection, models, transaction
from sqlalchemy import Engine, create_engine, insert, select, update
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import holdfast

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager

type Lock = Callable[[], AbstractContextManager[object]]

WARM_UP_RUNS = 20
COUNTED_RUNS = 31
RUNS_PER_TURN = 20
KINDS = ("Core", "ORM", "Django")
SETTINGS: dict[str, dict[str, Any] | None] = {
    "no client": None,
    "a client, no lock": None,
    "a lock with transaction=False": {"transaction": False},
    "a lock": {},
}
"""The options of the lock around the read and the update, if there is one."""

_deposits: dict[str, Callable[[], None]] = {}
_resources = contextlib.ExitStack()


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "measured_accounts"
    id: Mapped[int] = mapped_column(primary_key=True)
    balance: Mapped[int]


def deposit_with_core(engine: Engine, lock: Lock) -> None:
    table = Account.__table__
    with engine.begin() as own, lock():
        balance = own.scalar(select(table.c.balance).where(table.c.id == 1))
        own.execute(update(table).where(table.c.id == 1).values(balance=balance + 1))


def deposit_with_orm(engine: Engine, lock: Lock) -> None:
    with Session(engine) as session, session.begin(), lock():
        session.get_one(Account, 1).balance += 1


def deposit_with_django(model: Any, lock: Lock) -> None:
    with transaction.atomic(), lock():
        account = model.objects.get(id=1)
        account.balance += 1
        account.save()


def create_django_model() -> Any:
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
    settings.configure(DATABASES={"default": database})
    django.setup()

    class Row(models.Model):
        id = models.IntegerField(primary_key=True)
        balance = models.IntegerField()

        class Meta:
            app_label = "bench"

    with connection.schema_editor() as editor:
        editor.create_model(Row)
    Row.objects.create(id=1, balance=0)
    return Row


def prepare(setting: str, url: str) -> None:
    """Make this process run the transactions of one setting."""
    model, engine = create_django_model(), create_engine(url)
    _resources.callback(engine.dispose)
    _resources.callback(Base.metadata.drop_all, engine)
    Base.metadata.drop_all(engine)
    Base.metadata.create_all(engine)
    with engine.begin() as own:
        own.execute(insert(Account).values(id=1, balance=0))
    lock: Lock = contextlib.nullcontext
    if setting != "no client":
        client = _resources.enter_context(holdfast.connect_sync("memory://"))
        with client.lock("first"):  # it may leave hooks behind
            pass
        if (options := SETTINGS[setting]) is not None:
            lock = functools.partial(client.lock, "accounts/1", **options)
    _deposits["Core"] = functools.partial(deposit_with_core, engine, lock)
    _deposits["ORM"] = functools.partial(deposit_with_orm, engine, lock)
    _deposits["Django"] = functools.partial(deposit_with_django, model, lock)


def finish() -> None:
    _resources.close()


def count_calls(kind: str) -> int:
    """Return the fewest calls of one transaction. A driver makes more whenever it has to wait for its socket."""
    counts = []

    def count(_frame: object, event: str, _argument: object) -> None:
        counts[-1] += event == "call"

    for _ in range(WARM_UP_RUNS):
        _deposits[kind]()
    gc.disable()  # finalizers would count as calls
    for _ in range(COUNTED_RUNS):
        counts.append(0)
        threading.setprofile_all_threads(count)
        _deposits[kind]()
        threading.setprofile_all_threads(None)
    gc.enable()
    return min(counts)


def measure_microseconds(kind: str) -> float:
    """Return the mean CPU time of the transactions of one turn."""
    before = time.process_time()
    for _ in range(RUNS_PER_TURN):
        _deposits[kind]()
    return (time.process_time() - before) / RUNS_PER_TURN * 1e6


def measure(url: str, names: list[str], turns: int) -> dict[str, dict[str, dict[str, float]]]:
    """Return the calls of each kind of transaction in each setting and, if there are `turns`, its microseconds."""
    with contextlib.ExitStack() as stack:
        workers = {}
        for name in names:
            worker = workers[name] = stack.enter_context(ProcessPoolExecutor(1))
            worker.submit(prepare, name, url).result()
            stack.callback(lambda worker=worker: worker.submit(finish).result())
        figures = {
            kind: {
                name: {"calls": workers[name].submit(count_calls, kind).result()} for name in names
            }
            for kind in KINDS
        }
        for _ in range(turns):
            for kind in KINDS:
                for name, figure in figures[kind].items():
                    took = workers[name].submit(measure_microseconds, kind).result()
                    figure["microseconds"] = min(took, figure.get("microseconds", took))
    return figures


def print_table(figures: dict[str, dict[str, dict[str, float]]]) -> None:
    print("| transaction | setting | calls | ratio | CPU µs | ratio |")
    print("| --- | --- | ---: | ---: | ---: | ---: |")
    for kind, rows in figures.items():
        base = rows["no client"]
        for name, row in rows.items():
            cells = [f"{value:.0f} | {value / base[unit]:.2f}" for unit, value in row.items()]
            print(f"| {kind} | {name} | {' | '.join(cells)} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--url", default="sqlite://", help="an empty database for SQLAlchemy")
    parser.add_argument("--turns", type=int, default=100, help="how often to measure the time")
    parser.add_argument(
        "--without-locks", action="store_true", help="skip the settings with a lock"
    )
    parser.add_argument("--json", action="store_true", help="print JSON instead of a table")
    options = parser.parse_args()
    names = [name for name, lock in SETTINGS.items() if lock is None or not options.without_locks]
    figures = measure(options.url, names, options.turns)
    if options.json:
        print(json.dumps(figures))
    else:
        print_table(figures)


if __name__ == "__main__":
    main()
