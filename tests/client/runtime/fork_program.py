"""Programs that fork, for test_forks.py: `fork_program.py SCENARIO [ADDRESS]`."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import re
import signal
import sys
import threading
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import holdfast
from holdfast.fencing import MemoryGuard
from holdfast.runtime import forks
from holdfast.runtime.threads import CALLBACK_EXECUTOR
from holdfast.stores.memory import transport
from kit.forking import FORKS, WITHIN_SECONDS, fork_in_c, join_child, start_child

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

TTL_SECONDS = 300.0


def list_connections() -> set[str]:
    """Return this process's sockets, and the descriptors that its selectors watch."""
    found = set()
    for descriptor in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # the descriptor of the listing itself
            if (target := str(descriptor.readlink())).startswith("socket:"):
                found.add(target)
            details = Path("/proc/self/fdinfo", descriptor.name).read_text()
            found.update(re.findall(r"tfd: +\d+", details))
    return found


def drop(clients: list[Any]) -> None:
    clients.clear()
    gc.collect()


@contextlib.contextmanager
def refused_on_memory(address: str) -> Iterator[None]:
    """Assert that the block raises `Unsuitable` on `memory://`, where the parent has locked first, and on no other store."""
    transport.CLAIM_PAUSES = ()  # type: ignore[misc, assignment]  # the parent is not about to end
    is_refused = False
    try:
        yield
    except holdfast.Unsuitable:
        is_refused = True
    assert is_refused == address.startswith("memory")


def blocking_client(address: str) -> None:
    """Fork children that use, close or drop a blocking client while the parent holds a lock."""
    clients = [holdfast.connect_sync(address, ttl=TTL_SECONDS)]
    assert clients[0].acquire_lock("blocking/parent")
    for _ in range(12):  # enough calls for a direct stream
        with clients[0].lock("blocking/warm"):
            pass

    def use() -> None:
        with refused_on_memory(address), clients[0].lock("blocking/child") as grant:
            assert grant.remaining() > 0
        assert clients[0].grant_of("blocking/parent") is None
        with refused_on_memory(address):
            assert not clients[0].acquire_lock("blocking/parent")
        clients[0].close()

    before = list_connections()
    join_child(start_child(os.fork, use))
    join_child(start_child(fork_in_c, use))
    join_child(start_child(fork_in_c, partial(drop, clients), finalizes=True))
    assert list_connections() >= before
    assert clients[0].release_lock("blocking/parent")
    assert list_connections() >= before
    clients[0].close()


def async_client(address: str, *, stream: bool = True) -> None:
    """Fork children that use, close, drop or ignore an async client whose event loop is still open in the parent."""
    loop = asyncio.new_event_loop()
    clients: list[Any] = [holdfast.connect(address, ttl=TTL_SECONDS, stream=stream)]
    clients.append(clients[0].lock("async/parent"))
    has_events = address.startswith(("http", "memory"))

    async def prepare() -> None:
        await clients[1].acquire()
        # A wait also opens the connection for wake-ups.
        assert not await asyncio.create_task(try_acquire("async/parent", 0.05))
        if has_events:
            clients.append(clients[0].watch("async/parent"))
            await clients[2].begin()

    async def try_acquire(key: str, wait: float = 0.0) -> bool:
        return await clients[0].acquire_lock(key, wait)

    async def lock_first() -> None:
        with refused_on_memory(address):
            async with clients[0].lock("async/child") as grant:
                assert grant.remaining() > 0
            assert not await try_acquire("async/parent")
        await clients[0].aclose()

    async def read_first() -> None:
        assert not (await clients[0].read_lock("async/child")).holders
        await clients[0].aclose()

    async def acquire_first() -> None:
        with refused_on_memory(address):
            assert await try_acquire("async/child")
            assert await clients[0].release_lock("async/child")
        await clients[0].aclose()

    async def close_first() -> None:
        await clients[0].aclose()

    async def watch_first() -> None:
        try:
            await anext(clients[2])
        except holdfast.ClientClosed:
            clients[2].close()
        else:
            raise AssertionError("the child read from its parent's watch")

    def run(work: Callable[[], Any]) -> Callable[[], object]:
        return lambda: asyncio.run(work())

    loop.run_until_complete(prepare())
    before = list_connections()
    works = [run(lock_first), run(close_first), partial(drop, clients), bool]
    if has_events:
        works += [run(read_first), run(acquire_first), run(watch_first)]
    for fork, work in [(os.fork, works[0]), *((fork_in_c, each) for each in works)]:
        join_child(start_child(fork, work, finalizes=work is bool))
        assert list_connections() >= before, (fork, works.index(work))

    async def finish() -> None:
        await clients[1].release()
        if has_events:
            assert (await asyncio.wait_for(anext(clients[2]), WITHIN_SECONDS)).revision > 0
        assert list_connections() >= before
        await clients[0].aclose()

    loop.run_until_complete(finish())
    loop.close()


def clients(address: str) -> None:
    blocking_client(address)
    async_client(address)
    if address.startswith("http"):
        async_client(address, stream=False)


class SlowReset:
    """An object whose first reset after a fork calls `interrupt` midway."""

    def __init__(self, interrupt: Callable[[], object]) -> None:
        self.pid = os.getpid()
        self._interrupts = [interrupt]
        forks.register_for_fork_reset(self)

    def _reset_after_fork(self) -> None:
        if self._interrupts:
            self._interrupts.pop()()
        self.pid = os.getpid()


def noticed_twice() -> None:
    """Check that a child's reset after a fork survives a second thread, a signal handler or an exception."""
    seen: list[tuple[int, set[int]]] = []
    threads: list[threading.Thread] = []
    interrupts: list[Callable[[], object]] = []
    objects = [SlowReset(lambda: interrupts and interrupts.pop()()) for _ in range(3)]

    def look(*_: object) -> None:
        seen.append((forks.count_forks(), {each.pid for each in objects}))

    def start_thread() -> None:
        arrived = threading.Event()

        def note_arrival(_frame: object, event: str, _argument: object) -> None:
            if event == "return":  # the first function that `count_forks` calls, or itself
                arrived.set()

        threads.append(threading.Thread(target=lambda: (sys.setprofile(note_arrival), look())))
        threads[0].start()
        assert arrived.wait(WITHIN_SECONDS)

    def check(interrupt: Callable[[], object]) -> None:
        interrupts.append(interrupt)
        try:
            look()
        except KeyboardInterrupt:
            look()
            look()
        for each in threads:
            each.join()
        assert seen == [(1, {os.getpid()})] * 2, seen

    signal.signal(signal.SIGUSR1, look)
    for number in (signal.SIGUSR1, signal.SIGINT):
        signal.signal(signal.SIGINT, signal.default_int_handler)
        join_child(start_child(fork_in_c, partial(check, partial(signal.raise_signal, number))))
    join_child(start_child(fork_in_c, partial(check, start_thread)))


def shared_helpers() -> None:
    """Fork while the parent has an idle pool thread and holds the mutex of a `MemoryGuard`, and use both in the child."""
    guard = MemoryGuard()
    guard.raise_floor("k", 7)
    assert CALLBACK_EXECUTOR.submit(os.getpid).result(WITHIN_SECONDS) == os.getpid()

    def use() -> None:
        assert CALLBACK_EXECUTOR.submit(os.getpid).result(WITHIN_SECONDS) == os.getpid()
        assert guard.highest("k") == 7

    guard._mutex.get().acquire()
    for fork in FORKS:
        join_child(start_child(fork, use))


gc.freeze()  # so that the children do not traverse all modules
globals()[sys.argv[1]](*sys.argv[2:])
