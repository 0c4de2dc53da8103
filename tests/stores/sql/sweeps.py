"""Helpers that run a SQL store's cleanup of old rows (its sweep) synchronously, without threads or pauses."""

from __future__ import annotations

from types import SimpleNamespace

from sqlalchemy import update

from holdfast.runtime.clock import BootClock
from holdfast.runtime.threads import DaemonThreadPool
from holdfast.stores.sql import sweeping
from holdfast.stores.sql.schema import tables


def create_sweeper(connection, clock=None):
    """Return the sweeper of a new client, whose transactions are savepoints of `connection`."""

    def transact(work, *args, read_only=False):
        with connection.begin_nested():
            return work(connection, *args)

    database, thread = SimpleNamespace(transact=transact), DaemonThreadPool("unused", 1)
    return sweeping.Sweeper(database, thread, clock or BootClock(), "the store")


def make_due(connection):
    connection.execute(update(tables.store).values(swept_ms=1))


def run_batch(connection):
    """Run the next cleanup batch immediately as a new client, and return whether more batches remain in the round."""
    make_due(connection)
    return create_sweeper(connection).run_batch() == sweeping.PAUSE_MS


def run_round(connection):
    assert any(not run_batch(connection) for _ in range(100)), "the round does not end"
