"""The lock store on PostgreSQL, MySQL, MariaDB and SQLite, built on SQLAlchemy.

Start with `store.py`, which runs the transactions of `calls/` on worker threads. `sweeping.py` keeps the tables bounded.
`dialects/` has what differs between the databases, and `uncontended/` has their fast paths.
This file imports nothing, because the ledger uses `connections/` and `schema/` without the rest of the store.
"""
