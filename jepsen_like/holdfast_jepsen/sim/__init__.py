"""The deterministic simulator: runs the real lock table, Raft kernel, journal and node on simulated time, network and disks.

Only some seeds also run the transport between nodes, or the record store on a substitute for RocksDB. Only those at pace 1
(`pace.py`), about one in four, include the client's transports and the node's HTTP server. About half compare the lock table
with `model/reference/`. Random schedules destroy at most one disk in a run. Scenarios that damage all nodes go only as far as a
repair is possible.
"""
