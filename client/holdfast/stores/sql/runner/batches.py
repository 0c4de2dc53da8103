"""Sends a whole transaction in one round trip, from a worker thread of the store.

On PostgreSQL, an application's thread uses `BatchPipeline.run_unattended` instead.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from holdfast.stores.sql.connections.pipeline import (
    commit_early,
    ensure_transaction,
    first_row,
    may_be_closed,
    send,
)

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from sqlalchemy import Connection, Executable, Row


def run_batch(
    connection: Connection, statements: Sequence[Executable], values: Mapping[str, Any]
) -> Row[Any] | None:
    """Run a batch at the start of a transaction, and return its row. Without a row, the caller is in a transaction again."""
    if may_be_closed(connection):
        return None  # let a round trip without a commit find out, because its failure is definite
    results = [send(connection, each, values) for each in statements]
    commit_early(connection)
    row = first_row(results[-1])
    if row is None:
        ensure_transaction(connection)
    return row
