"""The coordinator node, which connects the lock table to the Raft engine; start reading at `node.py`."""

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from holdfast_coordinator.node.node import Node

__all__ = ["Node"]


def __getattr__(name: str) -> object:
    # Imported at first use: the snapshot subprocess is in this package, and would take twice as long to start.
    if name in __all__:
        return getattr(importlib.import_module(f"{__name__}.node"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
