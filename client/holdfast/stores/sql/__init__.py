"""The PostgreSQL and SQLite lock store, built on SQLAlchemy.

* `schema.py` has the tables, and `migration.py` adds those that only `once` needs.
* `transactions.py` (acquire, cancel), `endings.py` (release, mark, complete, resolve) and `session_calls.py` implement each call
  as one short transaction, on the rows of `key_rows.py`, `records.py`, `generations.py` and `outcomes.py`.
* `attempts.py` applies the lock table's rules for doubts to the records that `record_rows.py` decodes.
* `store.py` runs the transactions on threads, through `database.py`, which classifies their errors.
* `sweeping.py` schedules the batches that remove what `obsolete_rows.py` finds.
* `listener.py` and `notify.py` wake waiters on PostgreSQL.
* `pipeline.py` lets statements share a round trip, and `direct_calls.py` lets a calling thread bypass the event loop.
* `engines.py` (connections) and `files.py` (the file of a SQLite database) also serve the ledger, so nothing is imported here.
"""
