"""Gets a request to a store: a cluster, memory, SQLite, PostgreSQL, MySQL, MariaDB or Redis, selected by address.

`connection/` repeats a request until it has a definite response, and has the transports to a cluster.

`base.py` defines the interface that SQL and Redis implement, and `transport.py` connects it to the client. `memory/` runs the
cluster's own lock table in-process. All stores therefore share the client's sessions, renewals and retries. `capabilities.py`
lists their guarantees. `sql/` and `redis/` need extras, so `address.py` imports them on demand.
"""
