"""A node's record store: RocksDB databases for the state that is too large for memory, such as stored results and event history.

Each snapshot has its own immutable version of the databases, called a generation. Only the snapshot subprocess writes a generation.
A node reads the newest generation and keeps later changes in memory.

    snapshot-INDEX    sessions, holds, waiters, keys in doubt and limits; the generation's files with their SHA-256
    store-INDEX/      the generation: `records/` and `order/` (rocksdb_records.py), and `history/` (history_layout.py)

Replicas hold equal records in different files, so a repair never combines the files of two nodes.

LMDB and SQLite are as fast as RocksDB, but have no page checksums, so one flipped bit could make a completed payment look unpaid.
They also change their files in place, so each snapshot would need a full copy or a long read transaction. The price of RocksDB is
a native dependency of 11 MB, and the CPU time of compactions.
"""
