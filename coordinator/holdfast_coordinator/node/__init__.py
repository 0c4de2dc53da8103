"""The coordinator node, which connects the lock table to the Raft engine.

Begin with `node.py`, which follows an operation from its caller to the lock table and back, and names the other modules. A node
reads Raft's term, indexes and members from `Engine.status`, and passes operators' commands to `Engine.admin`. `raft/ports.py`
declares both.

Mistakes to avoid:
* Refusing an operation that was already forwarded to the leader. It may still be appended, and the caller would have a lock that it
  believes was refused. Answer `unknown_outcome`, so that the caller asks again under the same request id.
* Doing all the work of an entry in one turn of the event loop. One entry may answer 10,000 waiters, and a node that is silent for a
  second causes an election. Work in steps, between which nothing may read the half-applied table (`applied_table.py`).
* Expecting the log of an idle cluster to stand still. While any deadline exists, and always after the first finished attempt, the
  leader appends an entry every 250 ms, only to advance cluster time (`batcher.py`).
* Answering a caller from `table_for_diagnostics`. On a damaged node that table is empty, so every key would look free and no work
  done. Use `readable_table`, which waits for the repair.
"""
