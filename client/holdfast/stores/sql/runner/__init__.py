"""How a client runs a transaction: on which thread and connection, after which check of the tables, and with which retries.

Begin with `Database.transact` in `database.py`. What a transaction does belongs in `calls/`.

A new thread that uses a connection must be counted in `budget.py`. With `?max_connections=`, the pool has exactly one connection
for each counted thread. Another thread would take the one for renewals, and a lease could run out while its renewal waits.
"""
