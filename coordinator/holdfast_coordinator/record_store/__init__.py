"""The part of a node's state that is too large for memory: done records, unclean ends and history, in RocksDB.

Each snapshot has its own immutable generation of the store. Only the snapshot subprocess writes one; a node reads the newest and
keeps later changes in memory. docs/internals/storage.md describes the design.
"""
