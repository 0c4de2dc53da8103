"""Live runs: the simulator's workloads, histories and checkers, applied to real node and client processes.

A run reports the longest time without a grant in an outage, but does not judge it. Its clients are asynchronous, so the statements
that a blocking caller's own thread sends are left to tests/stores/sql/test_calling_thread.py.

On SQL and Redis, three workloads aim at what is particular to those stores, and must be invalid with these mutants:

    long-lived, with the fault rewind   stranded-holds; on Redis also stranded-shares
    lock-types                          extra-permit, unrenewed-group
    many-keys, for SQL's fast path      overlooked-holder
"""
