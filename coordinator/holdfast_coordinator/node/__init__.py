"""The coordinator node, which connects the lock table to the Raft engine; start reading at `node.py`."""

from holdfast_coordinator.node.node import Node

__all__ = ["Node"]
