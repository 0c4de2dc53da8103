"""Named crash points: the places where a node's durable state and its acknowledgements can diverge.

A fault fires exactly at its point, in the middle of an event loop turn. The process dies as by SIGKILL or a power loss
(`Server.crash`), or stalls as by SIGSTOP (`Server.block_for`). Other processes are not notified.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

CRASH_POINTS = (
    "before append", "after append", "before sync", "after sync", "before send", "after send",
    "before apply", "after apply", "before answer", "after answer",
    "before snapshot rename", "after snapshot rename", "before journal trim", "after journal trim",
)  # fmt: skip


@dataclass(slots=True)
class Trap:
    """A pending crash or stall of one node. `fire` is called the `count`-th time that it passes the code location `point`."""

    point: str
    count: int
    fire: Callable[[], None]

    def count_pass(self, point: str) -> bool:
        """Record that the node has reached the code location `point`, and return whether the trap's fault is now due."""
        if point != self.point:
            return False
        self.count -= 1
        return self.count <= 0
