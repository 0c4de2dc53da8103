"""Programs that use Holdfast without the calls that Windows lacks: `python windows_program.py SCENARIO ARGUMENT...`.

`tests/` must be on the PYTHONPATH. A scenario fails by an exception.
On Windows, or under Wine, the programs run with nothing removed.
"""

from __future__ import annotations

import asyncio
import concurrent.futures.thread  # noqa: F401 - these use POSIX calls when they are imported
import importlib
import logging
import os
import pkgutil
import random  # noqa: F401
import runpy
import signal
import socket
import stat
import subprocess  # noqa: F401
import sys
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

from kit.waiting import WITHIN_SECONDS, block_until

MISSING_MODULES = "fcntl grp pwd resource termios uvloop"
MISSING_NAMES = {
    "os": "fork forkpty register_at_fork O_CLOEXEC O_NONBLOCK O_DIRECTORY O_NOFOLLOW getuid geteuid getgid getegid chown "
    "fchown fchmod pread pwrite killpg getpgrp setsid fdatasync statvfs mkfifo pipe2",
    "signal": "SIGHUP SIGKILL SIGQUIT SIGUSR1 SIGUSR2 SIGALRM SIGCHLD SIGPIPE SIGCONT SIGSTOP SIGTSTP alarm setitimer "
    "pthread_kill pthread_sigmask",
    "time": "clock_gettime clock_gettime_ns clock_getres CLOCK_BOOTTIME CLOCK_MONOTONIC tzset",
    "mmap": "MAP_PRIVATE MAP_SHARED MAP_ANONYMOUS PROT_READ PROT_WRITE",
    "select": "poll epoll kqueue POLLIN POLLOUT",
    "socket": "AF_UNIX MSG_DONTWAIT SO_REUSEPORT TCP_USER_TIMEOUT TCP_QUICKACK",
}
CALLS = 20
"""Enough lock cycles for a thread to open its direct stream."""


class ProactorEventLoop(asyncio.SelectorEventLoop):
    """An imitation of the default event loop of Windows, which cannot watch descriptors and sets the signal wakeup fd."""

    def __init__(self):
        super().__init__()
        if threading.current_thread() is threading.main_thread():
            signal.set_wakeup_fd(self._csock.fileno())

    def close(self):
        if threading.current_thread() is threading.main_thread():
            signal.set_wakeup_fd(-1)
        super().close()

    def add_reader(self, *_):
        logging.getLogger(__name__).error("a descriptor was added to the proactor event loop")
        raise NotImplementedError

    add_writer = add_signal_handler = add_reader


def refuse_sockets(call):
    def checked(descriptor, *arguments):
        assert not stat.S_ISSOCK(os.fstat(descriptor).st_mode), f"os.{call.__name__} on a socket"
        return call(descriptor, *arguments)

    return checked


def remove_posix_calls():
    """Remove the POSIX calls that Windows lacks from this interpreter, leaving `sys.platform` and `os.name` unchanged."""
    import selectors

    pair = socket.socketpair
    family = socket.AF_UNIX
    socket.socketpair = lambda: pair(family)
    selectors.DefaultSelector = selectors.SelectSelector
    del selectors.EpollSelector, selectors.PollSelector
    sys.modules.update(dict.fromkeys(MISSING_MODULES.split()))
    for module, names in MISSING_NAMES.items():
        for name in names.split():
            vars(importlib.import_module(module)).pop(name, None)
    os.read, os.write, os.dup = map(refuse_sockets, (os.read, os.write, os.dup))
    asyncio.ProactorEventLoop = ProactorEventLoop
    asyncio.new_event_loop = asyncio.events.new_event_loop = ProactorEventLoop


def wait_for_fence(client, key):
    with client.lock(key, wait=WITHIN_SECONDS) as grant:
        return grant.fence


def use_blocking_client(address, key, **options):
    import holdfast

    with (
        holdfast.connect_sync(address, **options) as hf,
        holdfast.connect_sync(address, **options) as other,
        ThreadPoolExecutor(1) as pool,
    ):
        fences = []
        for _ in range(CALLS):
            with hf.lock(key) as grant:
                fences.append(grant.fence)
        assert fences == sorted(set(fences))
        assert signal.set_wakeup_fd(-1) == -1, "the client has taken the signal wake-ups"

        assert hf.acquire_lock(key)
        assert not other.acquire_lock(key, wait=0.05)
        waiter = pool.submit(wait_for_fence, other, key)
        assert hf.release_lock(key)
        assert waiter.result() > fences[-1]
        if not address.startswith("redis"):
            runs = []

            @hf.once(key + "/{payment}")
            def pay(payment: str) -> int:
                runs.append(payment)
                return 7

            assert (pay("a"), pay("a"), runs) == (7, 7, ["a"])


async def use_async_client(address, key, **options):
    import holdfast

    async with (
        holdfast.connect(address, **options) as hf,
        holdfast.connect(address, **options) as other,
    ):

        async def wait_for_lock():
            async with other.lock(key, wait=WITHIN_SECONDS) as grant:
                return grant.fence

        async with hf.lock(key) as first:
            assert not await other.acquire_lock(
                key
            )  # connects, so that the next call has time to wait
            assert not await other.acquire_lock(key, wait=0.1)
            waiter = asyncio.create_task(wait_for_lock())
        assert await waiter > first.fence
        if not str(address).startswith("redis"):
            runs = []

            @hf.once(key + "/{payment}")
            async def pay(payment: str) -> int:
                runs.append(payment)
                return 7

            assert (await pay("a"), await pay("a"), runs) == (7, 7, ["a"])


def use_clients(address, transport="stream"):
    options = {} if transport == "stream" else {"stream": False}
    key = f"windows/{uuid.uuid4().hex}"
    use_blocking_client(address, f"{key}/blocking", **options)
    asyncio.run(use_async_client(address, f"{key}/async", **options))


def use_cluster(endpoints):
    use_clients(endpoints)
    assert "holdfast.api.blocking.direct_stream" in sys.modules
    use_clients(endpoints, "http")


def use_postgres(address):
    import psycopg
    from sqlalchemy import create_engine
    from sqlalchemy.ext.asyncio import create_async_engine

    import holdfast
    from holdfast.fencing.dbapi import DbapiGuard

    use_clients(address)
    use_ledger(address)
    listeners = (
        "SELECT 1 FROM pg_stat_activity WHERE query LIKE 'LISTEN%' AND datname = current_database()"
    )
    with (
        holdfast.connect_sync(create_engine(address)) as hf,
        holdfast.connect_sync(create_async_engine(address)) as other,
        psycopg.connect(address.replace("+psycopg", ""), autocommit=True) as connection,
        ThreadPoolExecutor(1) as pool,
    ):
        with hf.lock("engine") as grant, connection.transaction():
            guard = DbapiGuard(psycopg, table="own_fences")
            guard.create(connection)
            guard.raise_floor(connection, "engine", grant.fence)
            assert guard.highest(connection, "engine") == grant.fence
        with hf.lock("engine"):
            waiter = pool.submit(wait_for_fence, other, "engine")
            block_until(lambda: connection.execute(listeners).fetchall())
        assert waiter.result() > grant.fence


def use_ledger(target):
    from holdfast_ledger import Ledger

    with Ledger(target) as ledger:
        ledger.capture("k", payment="p", customer="c", amount=5, currency="EUR", fence=1)
        assert ledger.check_balanced().captures == 1


def interrupt_wait():
    """Check that Ctrl-C interrupts a waiting acquire, although on Windows it wakes no thread that is blocked on a lock."""
    from holdfast.testing import Cluster

    with Cluster() as cluster:
        holder, waiter = cluster.connect_sync(), cluster.connect_sync()
        assert holder.acquire_lock("k")

        def press_ctrl_c():
            block_until(lambda: cluster.waiting("k") == 1)
            signal.raise_signal(signal.SIGINT)

        signal.signal(signal.SIGINT, signal.default_int_handler)
        threading.Thread(target=press_ctrl_c).start()
        try:
            waiter.acquire_lock("k", wait=None)
        except KeyboardInterrupt:
            block_until(lambda: cluster.waiting("k") == 0)
        else:
            raise AssertionError("the wait ended without an interrupt")


def import_library():
    import holdfast

    # The last three import libraries that go by the name of the system, which is still Linux.
    others = ("holdfast.cli.", "holdfast.runtime.whole_file", "gevent", "celery", "prometheus")
    for module in pkgutil.walk_packages(holdfast.__path__, "holdfast."):
        if not any(each in module.name for each in others):
            importlib.import_module(module.name)


def lose_lock_in_django_command():
    from django.conf import settings
    from django.core.management import CommandError, call_command

    from holdfast.cli import exit_codes
    from holdfast.contrib.django import LockedCommand

    class Command(LockedCommand):
        lock = "report"
        lock_max_hold = 0.1
        requires_system_checks = ()

        def handle(self, *_, **__):
            block_until(lambda: False)  # only the interrupt ends this in time

    settings.configure(HOLDFAST_ADDRESS="memory://")
    signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        call_command(Command())
    except CommandError as error:
        if error.returncode != exit_codes.LOST or isinstance(
            error.__cause__.__context__, TimeoutError
        ):
            raise
    else:
        raise AssertionError("the command kept its lock")


def print_refusals(folder):
    import holdfast
    from holdfast_ledger import Ledger

    os.chdir(folder)
    for attempt in (
        lambda: holdfast.connect_sync("sqlite:///locks.db"),
        lambda: holdfast.connect("sqlite:///locks.db"),
        lambda: holdfast.connect_sync("memory:///counter"),
        lambda: holdfast.connect_sync("unix:///redis.sock"),
        lambda: Ledger("ledger.db"),
        lambda: importlib.import_module("holdfast_coordinator.server"),
    ):
        try:
            attempt()
        except (holdfast.Unsuitable, ImportError) as error:
            print(f"{type(error).__name__}: {error}")  # noqa: T201


def use_memory():
    use_clients("memory://")
    interrupt_wait()


def use_libraries(folder):
    import_library()
    use_ledger(":memory:")
    lose_lock_in_django_command()
    print_refusals(folder)


def run_module(name, *arguments):
    sys.argv[1:] = arguments
    runpy.run_module(name, run_name="__main__")


if __name__ == "__main__":
    if os.name == "posix":
        remove_posix_calls()
    logging.basicConfig(level=logging.WARNING)
    globals()[sys.argv[1]](*sys.argv[2:])
