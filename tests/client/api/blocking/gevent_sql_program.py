"""Scenarios for SQL databases that stop answering under gevent, which test_gevent_sql.py runs in a subprocess.

Usage: `gevent_sql_program.py SCENARIO ADDRESS [OPTION...]`. The options are:

    callback        psycopg2 has a wait callback from the start, as with psycogreen
    late-callback   it gets one after the first call
    engine          Holdfast is given an engine instead of the address
    preloaded       psycopg is imported before the patches, so it waits in C
"""

# ruff: noqa: E402 - the order of patching and importing is under test
from __future__ import annotations

import sys

from gevent import monkey

SCENARIO, ADDRESS, *OPTIONS = sys.argv[1:]
if "preloaded" in OPTIONS:
    import psycopg  # noqa: F401
monkey.patch_all()

import atexit
import contextlib
import gc
import logging.handlers
import sqlite3
import threading
import traceback
from typing import Any

import gevent
import pytest
from gevent.event import Event
from gevent.socket import wait_read, wait_write
from psycopg2 import extensions
from sqlalchemy import create_engine, event
from sqlalchemy.exc import OperationalError


@atexit.register  # before Holdfast's handler, so that it runs after that one
def check_that_no_other_thread_is_in_a_hub() -> None:
    """Such a thread crashes the ending interpreter, but only if it wakes at the wrong moment."""
    for frame in sys._current_frames().values():
        stack = traceback.extract_stack(frame)
        assert not any(each.filename == gevent.hub.__file__ for each in stack), stack


import holdfast
from holdfast.stores.sql.postgresql import wait_callbacks
from holdfast.stores.sql.runner import database
from holdfast.stores.sql.sqlite import pipeline as sqlite_pipeline
from holdfast_ledger import Ledger
from holdfast_ledger import database as ledger_database

PATIENCE_SECONDS = 30.0
ORDER: dict[str, Any] = {"payment": "p", "customer": "c", "amount": 5, "currency": "EUR"}


def wait_in_gevent(connection: Any) -> None:
    while (state := connection.poll()) != extensions.POLL_OK:
        wait = wait_read if state == extensions.POLL_READ else wait_write
        wait(connection.fileno())


def build_target() -> Any:
    return create_engine(ADDRESS) if "engine" in OPTIONS else ADDRESS


def ask_for_silence() -> None:
    """Return when the test has made the connections silent."""
    if "late-callback" in OPTIONS:
        extensions.set_wait_callback(wait_in_gevent)
    sys.stdout.write("ready\n")
    sys.stdout.flush()
    wait_read(sys.stdin.fileno())


def keep_the_lock() -> None:
    """A call hangs for as long as the test runs, and the renewals go on beside it."""
    database.ROUND_TRIP_SECONDS = 600
    renewed = Event()
    hf = holdfast.connect_sync(build_target(), ttl=6.0, on_renewed=lambda _: renewed.set())
    with hf.lock("held"):
        ask_for_silence()
        for _ in range(2):
            renewed.clear()
            assert renewed.wait(PATIENCE_SECONDS)


def repeat_a_call() -> None:
    database.ROUND_TRIP_SECONDS = 1.0
    with holdfast.connect_sync(build_target(), ttl=600.0, timeout=PATIENCE_SECONDS) as hf:
        assert hf.acquire_lock("held")
        ask_for_silence()
        assert hf.read_lock("held").holders


def lose_the_lock() -> None:
    """No connection answers again, and the process exits with a driver's call still waiting."""
    database.ROUND_TRIP_SECONDS = 600
    lost = Event()
    with holdfast.connect_sync(build_target(), timeout=PATIENCE_SECONDS) as patient:
        assert patient.acquire_lock("first")  # creating the tables can outlast the timeout below
    hf = holdfast.connect_sync(build_target(), ttl=3.0, timeout=3.0)
    with pytest.raises(holdfast.LockLost), hf.lock("held", wait=30, on_lost=lambda _: lost.set()):  # noqa: PT012
        ask_for_silence()
        assert lost.wait(PATIENCE_SECONDS)


def lose_the_lock_on_a_busy_file() -> None:
    sqlite_pipeline.LOCK_SECONDS = 600
    lost = Event()
    with holdfast.connect_sync(ADDRESS, ttl=3.0) as hf:
        with (  # noqa: PT012
            pytest.raises(holdfast.LockLost),
            hf.lock("held", on_lost=lambda _: lost.set()),
            contextlib.closing(sqlite3.connect(ADDRESS.removeprefix("sqlite:///"))) as writer,
        ):
            writer.execute("BEGIN IMMEDIATE")
            assert lost.wait(PATIENCE_SECONDS)
        assert hf.acquire_lock("other", wait=PATIENCE_SECONDS)


def repeat_a_booking() -> None:
    ledger_database.RESPONSE_MARGIN_SECONDS = 1.0
    with Ledger(build_target(), lock_wait_ms=1000) as ledger:
        ledger._database._retry_seconds = PATIENCE_SECONDS
        ask_for_silence()
        ledger.capture("k", **ORDER, fence=1)
        assert ledger.net_amount("p") == ORDER["amount"]


def give_up_connecting() -> None:
    ledger_database.CONNECT_TIMEOUT_SECONDS = 1
    wait_callbacks.ENGINE_CONNECT_SECONDS = 1.0
    with pytest.raises(OperationalError, match="timeout expired"):
        Ledger(build_target())


def take_a_lock() -> None:
    with holdfast.connect_sync(build_target(), timeout=PATIENCE_SECONDS) as hf:
        assert hf.acquire_lock("held")


def connect_through_a_hook() -> None:
    """The hook holds a lock while it waits, as for a token. That is safe only among the greenlets of one native thread."""
    engine, mutex, threads = create_engine(ADDRESS), threading.Lock(), set()
    lines = logging.handlers.BufferingHandler(capacity=100)
    logging.getLogger("holdfast").addHandler(lines)

    @event.listens_for(engine, "do_connect")
    def fetch_token(*_: object) -> None:
        threads.add(threading.get_native_id())
        with mutex:
            gevent.idle()

    with holdfast.connect_sync(engine, timeout=PATIENCE_SECONDS) as hf:
        calls = [gevent.spawn(hf.acquire_lock, f"keys/{number}") for number in range(8)]
        assert all(each.get() for each in calls)
    assert len(threads) == 1
    warnings = sum("use psycogreen" in each.getMessage() for each in lines.buffer)
    assert warnings == (0 if "callback" in OPTIONS else 1)


def exit_while_a_pool_thread_destroys_its_hub() -> None:
    """A hook that yields gives its native thread a hub, and that thread is slow to destroy it, as on a busy machine."""
    engine = create_engine(ADDRESS)
    never_set = monkey.get_original("_thread", "allocate_lock")()
    never_set.acquire()

    class SlowResolver:
        def close(self) -> None:
            never_set.acquire(timeout=1.0)

    @event.listens_for(engine, "connect")
    def use_hub(*_: object) -> None:
        gevent.get_hub().resolver = SlowResolver()

    with holdfast.connect_sync(engine, timeout=PATIENCE_SECONDS) as hf:
        assert hf.acquire_lock("held")


def close_during_a_silent_call() -> None:
    """The call outlasts the closing, and its deadline then frees the client's threads."""
    database.ROUND_TRIP_SECONDS = 9.0
    with holdfast.connect_sync(ADDRESS, ttl=600.0, timeout=PATIENCE_SECONDS) as hf:
        assert hf.acquire_lock("held")
        ask_for_silence()
    with gevent.Timeout(PATIENCE_SECONDS):
        while len(sys._current_frames()) > 1:
            gevent.sleep(0.05)


def close_several_clients() -> None:
    def count_databases() -> int:
        gc.collect()
        return sum(type(each) is database.Database for each in gc.get_objects())

    for _ in range(4):
        take_a_lock()
    with gevent.Timeout(PATIENCE_SECONDS):
        while count_databases() > 1:
            gevent.sleep(0.05)


if __name__ == "__main__":
    if "callback" in OPTIONS:
        extensions.set_wait_callback(wait_in_gevent)
    globals()[SCENARIO]()
    sys.stdout.write("done\n")
