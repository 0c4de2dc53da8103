"""The node that an operator asks, for the calls that the leader decides: `operator_calls` and `member_changes`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from holdfast_coordinator.raft.core.kernel import Kernel
    from holdfast_coordinator.raft.core.messages import Message


@dataclass(frozen=True, slots=True)
class AskedNode:
    """What such a call needs of its engine."""

    kernel: Callable[[], Kernel | None]
    """None: the engine does not run."""
    send: Callable[[str, Message], bool]
    """A message to a peer; False if it is not connected."""
    until: Callable[[Callable[[], bool], float], Awaitable[bool]]
    """Whether something became so within so many seconds."""
    wake: Callable[[], None]
