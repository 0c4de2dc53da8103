"""A deterministic concurrency test of the blocking client, in which a seed decides at which source lines threads are switched.

`scheduler.py` runs one real thread at a time, `node.py` is the in-memory lock table that the client calls, and `network.py`
simulates the network between the two. `workload.py` has the calling threads, the faults and the invariants.
`careless_tasks.py` is a workload of its own, for asyncio tasks that share the client.
"""
