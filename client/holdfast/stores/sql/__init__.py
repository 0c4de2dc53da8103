"""The PostgreSQL and SQLite lock store, built on SQLAlchemy.

* `schema.py` has the tables, and `migration.py` adds the one for attempts and done records.
* `transactions.py` (acquire, cancel), `endings.py` (release, complete, resolve) and `session_calls.py` implement each call as one
  short transaction, on the rows of `key_rows.py`, `records.py` and `outcomes.py`.
* `store.py` runs the transactions and classifies their errors. `listener.py` and `notify.py` wake waiters on PostgreSQL.
* `engines.py` (connections) and `files.py` (the file of a SQLite database) also serve the ledger, so nothing is imported here.
"""
