"""How many files and sockets this process may open, and how many of them are for callers.

Rule: callers never use up the descriptors that the node itself needs: for its journal, its peers, the next connection of an
operator.
"""

from __future__ import annotations

import dataclasses
import resource
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from holdfast_coordinator.config import HttpLimits

RESERVED: Final = 256
"""For the journal, snapshots, up to nine peers with a connection each way, what is connecting, and the interpreter."""

LOW_CONNECTION_LIMIT: Final = 2_000
"""Connections: less than two clients at their own limit. A node with so few logs a warning."""

REQUESTED_DESCRIPTORS_MAX: Final = 1 << 20
"""Where no bound is set: more than `connections_max` is ever likely to be."""


def raise_limit() -> int:
    """Let this process have as many descriptors as it is allowed to ask for; so many. (The usual limit of 1,024 is that of programs
    which use `select`; the one that an administrator sets is the hard one.)

    macOS says that there is no hard limit, begins with 256, and takes nothing above a bound that it does not tell (10,240, or what
    `kern.maxfilesperproc` says): so less and less is asked for, until it is taken."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return REQUESTED_DESCRIPTORS_MAX
    wanted = REQUESTED_DESCRIPTORS_MAX if hard == resource.RLIM_INFINITY else hard
    while wanted > soft:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        except (ValueError, OSError):
            wanted //= 2
        else:
            return wanted
    return soft


def within(limits: HttpLimits, descriptors: int) -> HttpLimits:
    """The same limits, with no more connections than there are descriptors for: a process with very few keeps half of them for
    itself. Where there are fewer connections than wanted, one address gets no more than half of them."""
    room = max(1, descriptors - min(RESERVED, descriptors // 2))
    if limits.connections_max <= room:
        return limits
    per_peer = min(limits.connections_per_peer_max, max(1, room // 2))
    return dataclasses.replace(limits, connections_max=room, connections_per_peer_max=per_peer)
