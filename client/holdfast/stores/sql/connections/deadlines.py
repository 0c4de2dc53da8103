"""Client-side deadlines for the round trips to a database server, and the closing of idle connections.

A server on a stalled disk still acknowledges packets, so no TCP timeout ends the wait for it, and its own timeouts do not fire.
Drivers have no common timeout for a response. So one thread for each engine shuts down the socket of a round trip that is late.
The driver then reports a lost connection, and the caller treats it like any other.

Invariants:
* Time is counted in the thread's ticks. A process that was paused therefore gets the chance to read a waiting response.
* The thread shuts down a duplicate of the socket, whose descriptor cannot have been reused for another connection.
* The ticks are counted on a native thread, because under gevent a driver that waits in C stops all greenlets of its thread. Idle
  connections are then closed by a greenlet, because that takes gevent's locks and sockets (`runtime/native_threads.py`).
* The most recently used connection stays open, so that a renewal needs no new one from a server that is at its limit.
"""

from __future__ import annotations

import _socket  # the native socket: gevent replaces the one in `socket`
import contextlib
import math
import select
import socket
import threading
import time
import weakref
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import event
from sqlalchemy.exc import DisconnectionError

from holdfast.runtime.forks import ProcessLocal
from holdfast.runtime.logs import log
from holdfast.runtime.native_threads import (
    Caller,
    are_threads_greenlets,
    call_in_place,
    get_unpatched,
)
from holdfast.runtime.threads import ClientThread

if TYPE_CHECKING:
    from collections.abc import Callable

    from sqlalchemy import Engine
    from sqlalchemy.pool import ConnectionPoolEntry

    _Ticking = Callable[[Callable[[float], None]], None]
    """The loop of an enforcer's thread. Its argument is the function with which that thread sleeps."""


TICK_SECONDS: Final = 0.2
IDLE_SECONDS: Final = 10.0
"""How long a connection stays unused in the pool before it is closed."""
DEADLINE_OPTION: Final = "holdfast_deadline"
"""The name of the execution option that gives a long statement another deadline, in seconds."""


class SocketWatch:
    """The deadline of one connection's socket. Each `with` block is a round trip."""

    __slots__ = (
        "_depth",
        "_socket",
        "_ticks_left",
        "has_expired",
        "is_retired",
        "seconds",
        "thread",
    )

    def __init__(self, descriptor: int, seconds: float) -> None:
        self.seconds = seconds
        self.has_expired = False
        self.is_retired = False
        """Whether another connection of the pool was lost while this one was open."""
        self.thread = threading.get_ident()
        """The thread that has opened the connection, or last taken it from the pool."""
        self._socket = _socket.socket(
            socket.AF_INET, socket.SOCK_STREAM, 0, _socket.dup(descriptor)
        )
        self._depth = 0
        self._ticks_left = 0

    def __enter__(self) -> None:
        self._ticks_left = math.ceil(self.seconds / TICK_SECONDS)
        self._depth += 1

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        self._depth -= 1
        if self.has_expired and isinstance(error, Exception):
            # The driver would blame the server for closing the connection.
            error.args = (*error.args[:-1], f"the server did not respond within {self.seconds:g} s")

    def shorten(self, seconds: float) -> None:
        """Give the running round trip only `seconds` in all. The next one has the usual time again."""
        self._ticks_left -= math.floor((self.seconds - seconds) / TICK_SECONDS)

    def count_tick(self) -> None:
        """Count one tick against a running round trip, and shut the socket down if its time is up."""
        if self._depth and not self.has_expired:
            self._ticks_left -= 1
            if self._ticks_left < 0:
                self.has_expired = True
                with contextlib.suppress(OSError):  # it has just been closed
                    self._socket.shutdown(socket.SHUT_RDWR)

    def is_readable(self) -> bool:
        """Return whether the socket has unread data or is closed. Without `select.poll`, as under eventlet, return False."""
        if not hasattr(select, "poll"):
            return False
        poller = select.poll()
        poller.register(self._socket, select.POLLIN)
        return bool(poller.poll(0))

    def close(self) -> None:
        """Close the duplicate of the socket."""
        self._socket.close()


def _new_native_lock() -> threading.Lock:
    lock: threading.Lock = get_unpatched("_thread", "allocate_lock")()
    return lock


@dataclass(slots=True)
class _Watched:
    """The connections of one engine in one process.

    Attributes:
        on_second: The method that returns connections to the pool which are idle outside it.
        watches: The watch of each open driver connection, by the connection's `id`.
        idle: The tick at which each unused connection returned to the pool, oldest first.
        counting: Held while the thread runs that counts the ticks of round trips.
        tidying: Held while a greenlet runs that closes idle connections. Without gevent, the counting thread does that too.
        closing: Held while an idle connection is closed or taken.
    """

    on_second: weakref.WeakMethod[Callable[[], None]] | None
    watches: dict[int, SocketWatch] = field(default_factory=dict)
    idle: dict[weakref.ref[ConnectionPoolEntry], int] = field(default_factory=dict)
    ticks: int = 0
    counting: threading.Lock = field(default_factory=_new_native_lock)
    tidying: threading.Lock = field(default_factory=_new_native_lock)
    closing: threading.RLock = field(default_factory=threading.RLock)


class DeadlineEnforcer:
    """The enforcer of a deadline of `seconds` on each round trip of one engine. Its thread runs while a connection is open."""

    def __init__(
        self,
        seconds: float,
        on_second: Callable[[], None] | None = None,
        call_driver: Caller = call_in_place,
    ) -> None:
        """Create the enforcer. The engine makes each call of its driver that can wait through `call_driver`."""
        self.seconds = seconds
        self.call_driver = call_driver
        self._own = ProcessLocal(partial(_Watched, on_second and weakref.WeakMethod(on_second)))

    def install(self, engine: Engine) -> None:
        """Watch the connections of `engine`, whose pool must hand out the most recently used connection first."""
        dialect: Any = engine.dialect
        for name in ("do_execute", "do_execute_no_params", "do_executemany"):
            setattr(dialect, name, self._wrap_statement(getattr(dialect, name)))
        for name in ("do_commit", "do_rollback", "get_isolation_level", "set_isolation_level"):
            setattr(dialect, name, self._wrap_call(getattr(dialect, name)))
        event.listen(engine, "connect", self._on_connect, insert=True)
        event.listen(engine, "checkout", self._on_checkout)
        event.listen(engine, "checkin", self._on_return)  # codespell:ignore checkin
        event.listen(engine, "close", self._on_close)
        event.listen(engine, "close_detached", self.forget)

    def watch(self, connection: object, descriptor: int) -> SocketWatch:
        """Watch the socket `descriptor` of a driver's connection, until `forget` or until the connection is collected."""
        own = self._own.get()
        watch = own.watches[id(connection)] = SocketWatch(descriptor, self.seconds)
        weakref.finalize(connection, _forget, own, id(connection)).atexit = False
        if are_threads_greenlets():
            _ensure_ticking(own, own.counting, [_count_tick], _start_native_thread)
            _ensure_ticking(own, own.tidying, [_tidy_up], _start_thread)
        else:
            _ensure_ticking(own, own.counting, [_count_tick, _tidy_up], _start_thread)
        return watch

    def forget(self, connection: object) -> None:
        """Stop watching a driver's connection that is about to be closed."""
        _forget(self._own.get(), id(connection))

    def get_watch(self, connection: object) -> contextlib.AbstractContextManager[None]:
        """Return the context manager for a round trip of a driver's connection."""
        return self._own.get().watches.get(id(connection)) or contextlib.nullcontext()

    def shorten_round_trip(self, thread: int, seconds: float) -> None:
        """Give the running round trip of `thread` only `seconds` in all, unless it has a deadline of its own."""
        for watch in self._own.get().watches.copy().values():
            if watch.thread == thread and watch.seconds == self.seconds:
                watch.shorten(seconds)

    def close_idle_connections(self) -> None:
        """Close every connection that is not in use, because they may all lead to a server that hangs."""
        own = self._own.get()
        _close_idle(own, list(own.idle.copy()))

    def retire_connections(self) -> None:
        """Reuse none of the present connections, which may lead to a former primary. Those in use can finish their work."""
        for watch in self._own.get().watches.copy().values():
            watch.is_retired = True
        self.close_idle_connections()

    def _wrap_statement(self, execute: Callable[..., None]) -> Callable[..., None]:
        def with_deadline(cursor: Any, *arguments: Any, **named: Any) -> None:
            context = named.get("context", arguments[-1])
            has_context = hasattr(context, "root_connection")
            driver = (
                context.root_connection.connection.dbapi_connection
                if has_context
                else cursor.connection
            )
            if (watch := self._own.get().watches.get(id(driver))) is None:
                return self.call_driver(execute, cursor, *arguments, **named)
            if has_context:
                watch.seconds = context.execution_options.get(DEADLINE_OPTION, self.seconds)
            try:
                with watch:
                    return self.call_driver(execute, cursor, *arguments, **named)
            finally:
                watch.seconds = self.seconds

        return with_deadline

    def _wrap_call(self, call: Callable[..., object]) -> Callable[..., object]:
        def with_deadline(connection: Any, *arguments: Any) -> object:
            with self.get_watch(getattr(connection, "dbapi_connection", connection)):
                return self.call_driver(call, connection, *arguments)

        return with_deadline

    def _on_connect(self, connection: Any, entry: ConnectionPoolEntry) -> None:
        """Start one deadline for everything that the connection runs before its first use."""
        if hasattr(connection, "fileno"):
            self.watch(connection, connection.fileno())
        entry.info[self] = setup = self.get_watch(connection)
        setup.__enter__()

    def _on_checkout(self, connection: object, entry: ConnectionPoolEntry, _proxy: object) -> None:
        own = self._own.get()
        with own.closing:
            own.idle.pop(weakref.ref(entry), None)
        if connection is None or entry.dbapi_connection is not connection:
            raise DisconnectionError("the idle connection has just been closed")
        watch = own.watches.get(id(connection))
        if watch is not None:
            watch.thread = threading.get_ident()
        if (setup := entry.info.pop(self, None)) is not None:
            setup.__exit__(None, None, None)
        elif watch is not None and watch.is_retired:
            # The pool connects anew. It does so only once, which is why a first use is never refused.
            raise DisconnectionError("the connection is older than the loss of another")

    def _on_return(self, connection: object, entry: ConnectionPoolEntry) -> None:
        own = self._own.get()
        if id(connection) in own.watches:
            own.idle[weakref.ref(entry)] = own.ticks

    def _on_close(self, connection: object, entry: ConnectionPoolEntry) -> None:
        own = self._own.get()
        with own.closing:
            own.idle.pop(weakref.ref(entry), None)
        self.forget(connection)


def _forget(own: _Watched, connection_id: int) -> None:
    if (watch := own.watches.pop(connection_id, None)) is not None:
        watch.close()


def _ensure_ticking(
    own: _Watched,
    running: threading.Lock,
    steps: list[Callable[[_Watched], None]],
    start: Callable[[_Ticking], None],
) -> None:
    """Run `steps` at each tick while a connection is open, unless the thread that holds `running` already does."""

    def tick(sleep: Callable[[float], None]) -> None:
        while True:
            sleep(TICK_SECONDS)  # waiting on a lock is unsafe at a fork (`work_queue.py`)
            for step in steps:
                step(own)
            if not own.watches:
                running.release()
                if not own.watches or not running.acquire(blocking=False):
                    return

    if not running.acquire(blocking=False):
        return
    try:
        start(tick)
    except RuntimeError as error:  # as when the interpreter is ending
        running.release()
        log.warning(
            "a database connection has no deadline, because no thread can be started: %s", error
        )


def _start_thread(tick: _Ticking) -> None:
    ClientThread(partial(tick, time.sleep), "holdfast: deadlines").start()


def _start_native_thread(tick: _Ticking) -> None:
    get_unpatched("_thread", "start_new_thread")(tick, (get_unpatched("time", "sleep"),))


def _count_tick(own: _Watched) -> None:
    for watch in own.watches.copy().values():
        watch.count_tick()


def _tidy_up(own: _Watched) -> None:
    own.ticks += 1
    if own.ticks % round(1 / TICK_SECONDS) == 0 and (method := own.on_second and own.on_second()):
        method()
    oldest = own.ticks - IDLE_SECONDS / TICK_SECONDS
    _close_idle(own, [each for each, since in list(own.idle.copy().items())[:-1] if since < oldest])


def _close_idle(own: _Watched, references: list[weakref.ref[ConnectionPoolEntry]]) -> None:
    """Close pooled connections that are still unused. No driver waits for the server when it closes."""
    for reference in references:
        with own.closing:
            if own.idle.pop(reference, None) is not None and (entry := reference()) is not None:
                entry.close()
