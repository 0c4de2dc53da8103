"""The payment ledger that locks protect in a live run: a SQLite file that all client processes write and the checker reads.

Every client process receives the same payment messages in the same order, so all compete to capture each payment. The negative
control `ledger-without-fence` uses a plain append-only table that ignores fencing tokens. Rows are numbered inside transactions,
so their order is the order in which the ledger accepted the writes.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from typing import TYPE_CHECKING

from holdfast_jepsen.history.payments import Answer, Write
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.workload.ledger import (
    FENCED,
    UNFENCED,
    FencedLedger,
    LedgerServices,
    MessageQueue,
)

if TYPE_CHECKING:
    from pathlib import Path

    from holdfast_jepsen.history import History
    from holdfast_jepsen.workload.parameters import WorkloadParameters

LEDGER_FILE = "ledger.db"
BUSY_TIMEOUT_SECONDS = 10.0
"""How long a writer waits for another process's transaction."""
VISIBILITY_TIMEOUT_NS = 2_000_000_000


class UnfencedFileLedger:
    """A ledger without fencing in a SQLite file: the multi-process counterpart of `UnfencedLedger`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._run("CREATE TABLE IF NOT EXISTS captures (payment TEXT, key TEXT, fence INTEGER)")

    def raise_floor(self, key: str, fence: int) -> Answer:
        """Do nothing. A fenced ledger would reject tokens below `fence` for `key` from now on; this one accepts every token."""
        del key, fence
        return "ok"

    def is_captured(self, payment: str) -> bool:
        """Return whether the payment has been captured at least once."""
        return bool(self._run("SELECT 1 FROM captures WHERE payment = ?", payment))

    def capture(self, key: str, payment: str, fence: int) -> Answer:
        """Record a capture of the payment, even if it is a duplicate or its fencing token is stale."""
        self._run("INSERT INTO captures VALUES (?, ?, ?)", payment, key, fence)
        return "ok"

    def close(self) -> list[str]:
        """Return an empty list of violations, because this ledger has no balances for the final audit to check."""
        return []

    def _run(self, statement: str, *values: object) -> list[tuple[object, ...]]:
        with (
            closing(sqlite3.connect(self._path, timeout=BUSY_TIMEOUT_SECONDS)) as database,
            database,
        ):
            return database.execute(statement, values).fetchall()


def create_shop(mix: WorkloadParameters, directory: Path, seed: int) -> LedgerServices | None:
    """Create the payment ledger and message queue of one client process, or return None if the workload `mix` has no ledger."""
    if mix.name not in (FENCED, UNFENCED):
        return None
    path = directory / LEDGER_FILE
    books = FencedLedger(f"sqlite:///{path}") if mix.name == FENCED else UnfencedFileLedger(path)
    # All processes share one random stream, so they get the same messages in the same order at nearly the same time. Lost
    # responses use a separate stream, so that a process's number of requests does not change that order.
    messages = MessageQueue(mix.keys, Rng(seed, "messages"), redelivery_ns=VISIBILITY_TIMEOUT_NS)
    return LedgerServices(books, messages, Rng(seed, "lost answers"))


def read_accepted_writes(
    mix: WorkloadParameters, directory: Path, history: History
) -> tuple[list[Write], list[str]]:
    """Read the ledger file, and return its accepted writes in commit order and a message for each balance violation."""
    path = directory / LEDGER_FILE
    if mix.name not in (FENCED, UNFENCED) or not path.exists():
        return [], []
    owners = {
        (key, each.token): each.process
        for each in history.operations
        if each.kind == "acquire" and each.result == "ok"
        for key in each.keys
    }
    with closing(sqlite3.connect(path, timeout=BUSY_TIMEOUT_SECONDS)) as database:
        if mix.name == UNFENCED:
            rows = database.execute("SELECT key, payment, fence FROM captures ORDER BY rowid")
            floors: list[tuple[str, str, int]] = []
        else:
            rows = database.execute("SELECT customer, payment, fence FROM payments ORDER BY rowid")
            floors = database.execute("SELECT key, '', fence FROM fences").fetchall()
        accepted = [*rows.fetchall(), *floors]
    problems = FencedLedger(f"sqlite:///{path}").close() if mix.name == FENCED else []
    writes = [
        Write(owners.get((key, fence), "nobody"), key, payment, fence, None, "ok")
        for key, payment, fence in accepted
    ]
    return writes, problems
