"""A node's record store: RocksDB databases for the state that is too large for memory, such as stored results and event history.

Each snapshot has its own immutable version of the databases, called a generation. Only the snapshot subprocess writes a generation.
A node reads the newest generation and keeps later changes in memory. docs/internals/engine.md describes the design.
"""
