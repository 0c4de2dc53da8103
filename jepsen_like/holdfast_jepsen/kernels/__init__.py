"""Property-based tests of Holdfast's Raft state machine (the kernel), which run many elections per second.

The kernels run without an event loop, sockets or a lock table.

    history     what the whole cluster has appended, committed and voted for, and the rare situations that it has reached
    node        one kernel with its disk, write in flight, peer registry, rollback detection and application
    safety      Raft's invariants, checked on every message and tick
    timing      the rules for timeouts, step-downs, responses and leadership transfers away from slow disks
    rollbacks   the rules for detecting a data directory that was restored from an older copy
    cluster     the handshakes, the faults and the operator, on the time and connections of `doubles.raft_driver`
    liveness    what a healed cluster must achieve, and how soon
    machine     the Hypothesis state machine that chooses the faults; the only module that imports Hypothesis

The checks see only a kernel's public state, its messages and its disk. A run depends only on its settings and faults.
"""
