"""Property-based tests of bare Raft kernels: no event loop, sockets or lock table, and so many elections per second.

    history     what the whole cluster has appended, committed and voted for; the rare situations that it has met
    node        one kernel with its disk, peer registry, rollback guard and host
    safety      Raft's invariants, checked on every message and tick
    timing      the rules for timeouts, step-downs, responses and slow-disk transfers
    rollbacks   the rules for rollback evidence
    cluster     the network, virtual time and the faults
    liveness    what a healed cluster must achieve, and how soon
    machine     the Hypothesis state machine that chooses the faults; the only module that imports Hypothesis

The checks see only a kernel's public state, its messages and its disk. A run depends only on its settings and faults.
"""
