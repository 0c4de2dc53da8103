"""The registry of in-process lock tables behind `memory://` addresses.

* `memory://` is one table for the process, and `memory://name` one for each name. Clients on any thread or loop share it.
  It is the cluster's lock table, and supports all lock calls.
* `memory:///path` keeps tokens increasing across restarts. A second process is refused, because it would grant the same
  keys independently.
* A forked child starts with empty tables. Of the processes that share a client, only one may lock (`runtime/process_claims.py`).
"""

from __future__ import annotations

import threading
from functools import partial
from typing import TYPE_CHECKING

from holdfast.protocol.calls import problem_for_outcome
from holdfast.runtime import forks
from holdfast.runtime.clock import BootClock
from holdfast.runtime.threads import DaemonThreadPool
from holdfast.runtime.wall_clock import wall_time_ms
from holdfast.stores.base import session_ref
from holdfast.stores.connection.transport import NotSent
from holdfast.stores.direct_calls import DirectCalls
from holdfast.stores.memory.counter_file import CounterFile
from holdfast.stores.memory.node import MemoryNode
from holdfast.stores.memory.transport import MemoryTransport
from holdfast.stores.store_address import parse_memory_store_path
from holdfast.table.outcomes import Refused

if TYPE_CHECKING:
    from holdfast.runtime.clock import Clock
    from holdfast.stores.store_address import StoreAddress
    from holdfast.table.operations import Operation

_tables: dict[str, MemoryNode] = {}
_tables_mutex = forks.ProcessLocal(threading.Lock)
_table_thread = forks.ProcessLocal(partial(DaemonThreadPool, "memory", 1))


class DirectMemoryTransport(MemoryTransport):
    """A transport to an in-process lock table that also takes the direct calls of a blocking client.

    One thread of the process applies them. The caller must not, because an exception could leave the shared table half changed:
    signal handlers raise them in the main thread, and time limits such as Dramatiq's in any other.
    """

    @property
    def direct_calls(self) -> DirectCalls:
        """The fast path of a blocking client."""
        with _tables_mutex.get():
            _table_thread.get().add_thread()
        return DirectCalls(self._run_directly, None, self._clock)

    def is_locked_by_caller(self) -> bool:
        """Return whether a call would deadlock, because it has interrupted its own thread's work on the table."""
        return self._node.is_locked_by_caller()

    def _run_directly(self, operation: Operation, seconds: float) -> object:
        thread = _table_thread.get()
        if self._is_closed or not thread.is_ready or self._node.is_locked_by_caller():
            return NotSent("the event loop must run this call")
        outcome = thread.run_blocking(partial(self._node.submit, operation, waits=False), seconds)
        return problem_for_outcome(outcome, session_ref) if type(outcome) is Refused else outcome


def open_memory_transport(address: StoreAddress, clock: Clock) -> MemoryTransport:
    """Return a transport to the lock table at a `memory://` address; raise `ValueError` if its file is unusable."""
    node = get_memory_node(address.url)
    node.raise_token_floor(address.fence_floor)
    return DirectMemoryTransport(node, clock, address.claim)


def get_memory_node(url: str) -> MemoryNode:
    """Return the lock table at a `memory://` URL, creating it on first use; raise `ValueError` if its file is unusable."""
    path = parse_memory_store_path(url)
    name = str(path.resolve()) if path is not None else url.partition("://")[2]
    with _tables_mutex.get():
        if name not in _tables:
            counter = None if path is None else CounterFile(path.resolve(), wall_time_ms())
            _tables[name] = MemoryNode(BootClock(), wall_ms=wall_time_ms, counter=counter)
        return _tables[name]


class _ForkReset:
    """A fork hook that discards the in-memory lock tables that a child process has inherited."""

    def _reset_after_fork(self) -> None:
        """Discard the inherited lock tables and close their files. This does not release the parent's file locks."""
        while _tables:
            if (counter := _tables.popitem()[1].counter) is not None:
                counter.close()


_fork_reset = _ForkReset()
forks.register_for_fork_reset(_fork_reset)
