"""Tests that a ledger loses no booking across a fork, with or without Python's fork hooks."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from kit.forking import run_program

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="the programs inspect /proc"),
]

PROGRAM = Path(__file__).with_name("fork_program.py")


def run_on_sqlite(folder: Path, *scenarios: str) -> None:
    """Run the named scenarios of fork_program.py in one process, each on its own SQLite file."""
    pairs = [(each, f"sqlite:///{folder}/{each}.db") for each in scenarios]
    run_program(PROGRAM, *(argument for pair in pairs for argument in pair))


def test_forked_children_open_new_postgres_connections_without_breaking_the_parent(
    postgres_url: str,
) -> None:
    run_program(PROGRAM, "own_connections", postgres_url)


@pytest.mark.slow
def test_sqlite_ledger_loses_no_write_whether_parent_or_child_closes_first(tmp_path: Path) -> None:
    run_on_sqlite(tmp_path, "own_connections", "parent_closes_first", "late_child", "in_memory")


@pytest.mark.slow
def test_forked_child_gets_unsafe_file_error_only_after_mid_transaction_fork_or_file_removal(
    tmp_path: Path,
) -> None:
    """A child process that was forked in the middle of a SQLite ledger transaction must refuse to use that ledger.

    `os.fork` avoids this by waiting for the transaction to end, but a fork made by C code does not wait.
    """
    run_on_sqlite(tmp_path, "during_transaction", "removed_file")
