"""The message with which a stalled node refuses requests. Nodes write it, and `holdfast doctor` reads it.

The message is the `detail` of a `no_leader` error, so that clients of every version retry on another node.
"""

from __future__ import annotations

import re
from enum import StrEnum
from typing import Final, NamedTuple


class StallCause(StrEnum):
    """The resource for which a stalled node's event loop is waiting."""

    DISK = "disk"
    OTHER = "event loop"


class Stall(NamedTuple):
    """The state of a node whose event loop has been blocked in one call for `seconds`."""

    node: str
    cause: StallCause
    seconds: float


_PATTERN: Final = re.compile(
    rf"node (\S+) is stalled: its ({'|'.join(StallCause)}) has not responded for (\d+\.\d) s"
)


def format_stall(stall: Stall) -> str:
    """Return the error message for a request that a stalled node refuses."""
    return (
        f"node {stall.node} is stalled: its {stall.cause} has not responded for {stall.seconds:.1f} s; "
        "retry on another node"
    )


def parse_stall(message: str) -> Stall | None:
    """Return the stall that an error message reports, or None if it reports none."""
    match = _PATTERN.search(message)
    return None if match is None else Stall(match[1], StallCause(match[2]), float(match[3]))
