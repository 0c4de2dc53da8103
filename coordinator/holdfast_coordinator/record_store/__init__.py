"""A node's record store: the state that is too large for memory (done records, unclean ends and history), kept in RocksDB.

Each snapshot has its own immutable generation of the record store. Only the snapshot subprocess writes a generation; a node reads
the newest and keeps later changes in memory. docs/internals/storage.md describes the design.
"""
