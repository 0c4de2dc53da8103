"""A seeded simulation of the blocking client, whose threads and event loop are switched at arbitrary lines.

`scheduler.py` runs one real thread at a time, `node.py` is the lock table that they call, and `network.py` lies between them.
`workload.py` has the callers, the faults and the invariants.
"""
