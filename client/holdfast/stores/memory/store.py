"""Locks in the memory of this process: for threads, event loops, tests, and programs that consist of one process.

Rules:
* `memory://` is one table for the whole process, `memory://name` one for each name. Clients on any thread or loop share it. It is
  the lock table of a cluster (`holdfast.table`) and supports all calls.
* `memory:///path/to/file` stores in the file which tokens were given out, so that tokens rise after a restart. The file is locked
  while the process lives. A second process is refused, because it would have separate locks under the same names.
* A forked child starts with empty tables, without its parent's holds.
"""

from __future__ import annotations

import os
import threading
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING

from holdfast.runtime.clock import BootClock
from holdfast.stores.memory.counter_file import CounterFile
from holdfast.stores.memory.node import MemoryNode, Tokens
from holdfast.stores.memory.transport import MemoryTransport
from holdfast.stores.store_address import memory_file

if TYPE_CHECKING:
    from holdfast.runtime.clock import Clock
    from holdfast.stores.store_address import StoreAddress


@dataclass(frozen=True, slots=True)
class Table:
    """What runs behind an address."""

    node: MemoryNode
    file: CounterFile | None = None


_tables: dict[str, Table] = {}
_opening = threading.Lock()


def open_memory(address: StoreAddress, clock: Clock) -> MemoryTransport:
    """A client's way to the table of an address. `clock`: the client's. Raises `ValueError` if its file cannot be used."""
    node = node_of(address.url)
    node.raise_floor(address.fence_floor)
    return MemoryTransport(node, clock)


def node_of(url: str) -> MemoryNode:
    """The table of an address. Raises `ValueError` if its file cannot be used."""
    path = memory_file(url)
    name = str(path.resolve()) if path is not None else url.partition("://")[2]
    with _opening:
        found = _tables.get(name)
        if found is None:
            file = None if path is None else CounterFile(path.resolve(), _wall_ms())
            found = _tables[name] = Table(_node(file), file)
        return found.node


def _node(file: CounterFile | None) -> MemoryNode:
    if file is None:
        return MemoryNode(BootClock(), wall_ms=_wall_ms)
    tokens = Tokens(file.last, file.end, file.reserve)
    return MemoryNode(BootClock(), wall_ms=_wall_ms, tokens=tokens, why_lost=file.why_lost)


def _wall_ms() -> int:
    """For people who read the history; nothing compares it."""
    return time.time_ns() // 1_000_000


def _forget_parent() -> None:
    """In a forked child. The parent keeps its files: closing this copy does not unlock them."""
    global _opening  # noqa: PLW0603 - it may have been held by a thread that is not here
    _opening = threading.Lock()
    for each in _tables.values():
        if each.file is not None:
            each.file.close()
    _tables.clear()


os.register_at_fork(after_in_child=_forget_parent)
