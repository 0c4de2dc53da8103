"""The registry of in-process lock tables behind `memory://` addresses.

* `memory://` is one table for the process, and `memory://name` one for each name. Clients on any thread or loop share it.
  It is the cluster's lock table, and supports all lock calls.
* `memory:///path` keeps tokens increasing across restarts. A second process is refused, because it would grant the same
  keys independently.
* A forked child starts with empty tables.
"""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING

from holdfast.runtime import forks
from holdfast.runtime.clock import BootClock
from holdfast.stores.memory.counter_file import CounterFile
from holdfast.stores.memory.node import MemoryNode, TokenRange
from holdfast.stores.memory.transport import MemoryTransport
from holdfast.stores.store_address import parse_memory_store_path

if TYPE_CHECKING:
    from holdfast.runtime.clock import Clock
    from holdfast.stores.store_address import StoreAddress


@dataclass(frozen=True, slots=True)
class MemoryTable:
    """The lock table and the optional counter file of one `memory://` address."""

    node: MemoryNode
    file: CounterFile | None = None


_tables: dict[str, MemoryTable] = {}
_tables_mutex = forks.ProcessLocal(threading.Lock)


def open_memory_transport(address: StoreAddress, clock: Clock) -> MemoryTransport:
    """Return a transport to the lock table at a `memory://` address; raise `ValueError` if its file is unusable."""
    node = get_memory_node(address.url)
    node.raise_token_floor(address.fence_floor)
    return MemoryTransport(node, clock)


def get_memory_node(url: str) -> MemoryNode:
    """Return the lock table at a `memory://` URL, creating it on first use; raise `ValueError` if its file is unusable."""
    path = parse_memory_store_path(url)
    name = str(path.resolve()) if path is not None else url.partition("://")[2]
    with _tables_mutex.get():
        found = _tables.get(name)
        if found is None:
            file = None if path is None else CounterFile(path.resolve(), _wall_ms())
            found = _tables[name] = MemoryTable(_create_node(file), file)
        return found.node


def _create_node(file: CounterFile | None) -> MemoryNode:
    if file is None:
        return MemoryNode(BootClock(), wall_ms=_wall_ms)
    tokens = TokenRange(file.last, file.end, file.reserve_tokens)
    return MemoryNode(
        BootClock(),
        wall_ms=_wall_ms,
        tokens=tokens,
        ownership_loss_reason=file.ownership_loss_reason,
    )


def _wall_ms() -> int:
    """Return the Unix time in milliseconds. Leases never depend on it."""
    return time.time_ns() // 1_000_000


class _ForkReset:
    """A fork hook that discards the in-memory lock tables that a child process has inherited."""

    def _reset_after_fork(self) -> None:
        """Discard the inherited lock tables and close their files. This does not release the parent's file locks."""
        for name in list(_tables):
            table = _tables.pop(name, None)
            if table is not None and table.file is not None:
                table.file.close()


_fork_reset = _ForkReset()
forks.register_for_fork_reset(_fork_reset)
