"""Identification of the call in which a thread is blocked, from its Python stack.

`_DISK_MODULES` names modules in strings. Update it when one of them moves, or a hung disk is no longer reported as the cause.
"""

from __future__ import annotations

import sys
import traceback
from typing import Final, NamedTuple

from holdfast.protocol.cluster.stalls import StallCause

_OWN_PACKAGE: Final = "holdfast_coordinator."
_DISK_MODULES: Final = tuple(
    _OWN_PACKAGE + name
    for name in (
        "raft.storage",
        "raft.snapshot",
        "record_store",
        "node.node_store",
        "node.diagnostics.vitals",
    )
)
"""Name prefixes of the modules that access the data directory."""


class BlockingCall(NamedTuple):
    """A call from the node's code that has not returned. Two samples of one call are equal."""

    cause: StallCause
    function: str
    """The qualified name of the node's innermost function."""
    stack: tuple[tuple[str, int], ...] = ()
    """The module and line of that function and its callers."""


def find_blocking_call(thread_id: int) -> BlockingCall:
    """Return the call that a thread is executing.

    Frames inside libraries are ignored, so that a library that retries or polls counts as one call.
    """
    frames = [
        (str(frame.f_globals.get("__name__")), line, frame.f_code.co_qualname)
        for frame, line in traceback.walk_stack(sys._current_frames()[thread_id])
    ]
    own = next((at for at, each in enumerate(frames) if each[0].startswith(_OWN_PACKAGE)), 0)
    module, _, function = frames[own]
    cause = StallCause.DISK if module.startswith(_DISK_MODULES) else StallCause.OTHER
    return BlockingCall(cause, f"{module}.{function}", tuple(each[:2] for each in frames[own:]))
