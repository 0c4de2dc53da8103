"""Raises the process's file descriptor limit and caps client connections to fit it.

Clients can never exhaust the descriptors that the node needs for its journal, its record store, its peers and an operator's
connection.
"""

from __future__ import annotations

import dataclasses
import resource
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from pathlib import Path

    from holdfast_coordinator.config import HttpLimits

RESERVED_DESCRIPTORS: Final = 256
"""File descriptors reserved for the journal, snapshots, connections to up to nine peers, and the interpreter."""

DESCRIPTORS_PER_STORE_FILE: Final = 5
"""Descriptors reserved per record store file: for the old and the new generation, for transfers to two peers, and for a backup."""

STORE_GROWTH_DESCRIPTORS: Final = 4_096
"""Descriptors reserved for about 50 GiB of growth of the record store. The reserve is at most a quarter of the process's limit."""

LOW_CONNECTION_LIMIT: Final = 2_000
"""The connection limit below which a node logs a warning, since two busy clients could reach it."""

REQUESTED_DESCRIPTORS_MAX: Final = 1 << 20
"""The file descriptor limit to request when the system sets no hard limit."""


def raise_open_file_limit() -> int:
    """Raise the soft file descriptor limit as far as allowed, and return the new limit.

    The usual soft limit of 1,024 exists for programs that use `select`. macOS reports no hard limit but rejects values
    above `kern.maxfilesperproc`, so the request is halved until it succeeds.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return REQUESTED_DESCRIPTORS_MAX
    wanted = REQUESTED_DESCRIPTORS_MAX if hard == resource.RLIM_INFINITY else hard
    while wanted > soft:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        except ValueError, OSError:
            wanted //= 2
        else:
            return wanted
    return soft


def count_store_files(data_dir: Path) -> int:
    """Return the number of distinct SST files in a data directory's record store."""
    return len({path.parts[-2:] for path in data_dir.glob("store-*/*/*.sst")})


def cap_connection_limits(limits: HttpLimits, descriptors: int, store_files: int = 0) -> HttpLimits:
    """Return `limits` with the connection limits reduced to fit the available file descriptors.

    A process with very few descriptors keeps half for itself, and more only for the record store's existing files. After a
    reduction, one client address gets at most half of the connections.
    """
    growth = min(STORE_GROWTH_DESCRIPTORS, descriptors // 4)
    reserved = min(RESERVED_DESCRIPTORS + growth, descriptors // 2)
    unreserved = descriptors - reserved
    room = max(1, unreserved // 8, unreserved - DESCRIPTORS_PER_STORE_FILE * store_files)
    if limits.connections_max <= room:
        return limits
    per_peer = min(limits.connections_per_peer_max, max(1, room // 2))
    return dataclasses.replace(limits, connections_max=room, connections_per_peer_max=per_peer)
