"""Programs that fork with an open ledger, for test_ledger_forks.py: `fork_program.py SCENARIO URL ...`."""

from __future__ import annotations

import asyncio
import gc
import os
import sys
import threading
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from sqlalchemy import text

from holdfast_ledger import AsyncLedger, Ledger, UnsafeFile
from kit.forking import FORKS, WITHIN_SECONDS, Baton, fork_in_c, join_child, start_child

if TYPE_CHECKING:
    from collections.abc import Callable


def book(ledger: Any, payment: str) -> Any:
    return ledger.capture(payment, fence=1, payment=payment, customer="c", amount=1, currency="EUR")


def list_booked(url: str) -> set[str]:
    with Ledger(url) as ledger:
        ledger.check_balanced()
        return {payment for payment, _ in ledger.orders()}


def expect_refusal(work: Callable[[], object], reason: str) -> None:
    message = "nothing was refused"
    try:
        work()
    except UnsafeFile as error:
        message = str(error)
    assert reason in message, message


def identify_connection(ledger: Ledger) -> object:
    if ledger._database.dialect == "sqlite":
        return ledger._database.read_txn(lambda db: db.connection.driver_connection)
    return ledger._database.read_txn(lambda db: db.scalar(text("SELECT pg_backend_pid()")))


def own_connections(url: str) -> None:
    """Fork concurrent children that write to, close, drop or ignore the inherited ledger."""
    ledgers = [Ledger(url)]
    parents = identify_connection(ledgers[0])

    def use(name: str) -> None:
        book(ledgers[0], f"{name}-blocking")
        asyncio.run(book(AsyncLedger(ledgers[0]), f"{name}-async"))
        assert identify_connection(ledgers[0]) != parents

    def close() -> None:
        ledgers[0].close()

    works = [close, lambda: (ledgers.clear(), gc.collect()), bool]
    children = [start_child(fork, partial(use, fork.__name__)) for fork in FORKS]
    children += [start_child(fork_in_c, work, finalizes=work is bool) for work in works]
    for child in children:
        join_child(child)
    assert identify_connection(ledgers[0]) == parents
    assert len(ledgers[0].orders()) == 2 * len(FORKS)
    ledgers[0].close()


def parent_closes_first(url: str) -> None:
    """Close the parent's ledger between two writes of a child, as the parent of a daemon does."""
    for fork in FORKS:
        ledger, booked, closed = Ledger(url), Baton(), Baton()

        def use(ledger: Ledger, booked: Baton, closed: Baton, name: str) -> None:
            book(ledger, f"{name}-before")
            booked.give()
            closed.take()
            book(ledger, f"{name}-after")

        child = start_child(fork, partial(use, ledger, booked, closed, fork.__name__))
        booked.take()
        ledger.close()
        closed.give()
        join_child(child)
    assert len(list_booked(url)) == 2 * len(FORKS)


def late_child(url: str) -> None:
    """Let a child first run after its parent closed the ledger and a sibling died with a write in a new -wal file."""
    for name, work in [("uses", Ledger.orders), ("ignores", bool)]:
        ledger, first, second = Ledger(url), Baton(), Baton()

        def book_and_die(ledger: Ledger, turn: Baton, name: str) -> None:
            turn.take()
            book(ledger, name)
            os._exit(0)

        def run_late(ledger: Ledger, turn: Baton, work: Callable[[Ledger], object]) -> None:
            turn.take()
            work(ledger)

        sibling = start_child(fork_in_c, partial(book_and_die, ledger, first, name))
        late = start_child(fork_in_c, partial(run_late, ledger, second, work), finalizes=True)
        ledger.close()
        first.give()
        join_child(sibling)
        second.give()
        join_child(late)
        assert name in list_booked(url)


def during_transaction(url: str) -> None:
    """Fork while another thread of the parent is in a write transaction of the ledger."""
    ledger, committed = Ledger(url), Baton()
    has_begun, may_commit = threading.Event(), threading.Event()
    os.register_at_fork(before=may_commit.set)  # runs before the hooks that were registered earlier

    def wait_in_transaction(_connection: object) -> None:
        has_begun.set()
        assert may_commit.wait(WITHIN_SECONDS)

    def use() -> None:
        committed.take()
        book(ledger, "child")

    writer = threading.Thread(
        target=ledger._database.write_txn, args=(wait_in_transaction,), daemon=True
    )
    writer.start()
    assert has_begun.wait(WITHIN_SECONDS)
    refused = partial(
        expect_refusal, partial(book, ledger, "refused"), "forked during a transaction"
    )
    join_child(start_child(fork_in_c, refused))
    child = start_child(os.fork, use)
    writer.join()
    committed.give()
    join_child(child)
    book(ledger, "parent")
    assert list_booked(url) == {"child", "parent"}


def removed_file(url: str) -> None:
    ledger = Ledger(url)
    Path(url.removeprefix("sqlite:///")).unlink()
    refused = partial(expect_refusal, partial(book, ledger, "p"), "removed or replaced")
    join_child(start_child(os.fork, refused))


def in_memory(_url: str) -> None:
    ledger = Ledger(":memory:")
    book(ledger, "parent")

    def use() -> None:
        book(ledger, "child")
        assert len(ledger.orders()) == 2

    join_child(start_child(os.fork, use))
    assert len(ledger.orders()) == 1


gc.freeze()  # so that the children do not traverse all modules
for scenario, url in zip(sys.argv[1::2], sys.argv[2::2], strict=True):
    globals()[scenario](url)
