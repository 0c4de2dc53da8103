"""The coordinator node, which connects the lock table to the Raft engine; start reading at `node.py`."""
