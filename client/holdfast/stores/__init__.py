"""Lock backends other than a cluster: memory, SQLite, PostgreSQL, MySQL, MariaDB and Redis, selected by address.

`base.py` defines the interface that SQL and Redis implement, and `transport.py` connects it to the client. `memory/` runs the
cluster's own lock table in-process. All stores therefore share the client's sessions, renewals and retries. `capabilities.py`
lists their guarantees. `sql/` and `redis/` need extras, so `address.py` imports them on demand.
"""
