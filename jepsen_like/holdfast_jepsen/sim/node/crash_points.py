"""The named points at which something can happen to a process: where what is done and what is promised part company.

Rule: it happens exactly there, in the middle of a turn. The process dies as by SIGKILL or a power loss (`Server.crash`), or it
stands still as by SIGSTOP (`Server.spend`); nobody else learns of it.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

POINTS = (
    "before append", "after append", "before sync", "after sync", "before send", "after send",
    "before apply", "after apply", "before answer", "after answer",
    "before snapshot rename", "after snapshot rename", "before journal trim", "after journal trim",
)  # fmt: skip


@dataclass(slots=True)
class Trap:
    """Set for one point of one server: the `count`-th time that it passes there, `spring` is called."""

    point: str
    count: int
    spring: Callable[[], None]

    def is_sprung(self, point: str) -> bool:
        """It has come there."""
        if point != self.point:
            return False
        self.count -= 1
        return self.count <= 0
