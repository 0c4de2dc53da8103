"""The PostgreSQL and SQLite lock store, built on SQLAlchemy.

* `schema.py` has the tables, and `migration.py` adds those that only `once` needs.
* `transactions.py` (acquire, cancel), `endings.py` (release, mark, complete, resolve) and `session_calls.py` implement each call
  as one short transaction (`reads.py` only reads), on the rows of `key_rows.py`, `records.py`, `generations.py` and `outcomes.py`.
* `attempts.py` applies the lock table's rules for doubts to the records that `record_rows.py` decodes.
* `periods.py` has the verification periods, `transfer.py` the export and import, and `token_counter.py` raises the tokens.
* `losses.py` notices lost data, from `markers.py`, `inspection.py`, `origin.py` and `witnesses.py`.
* `presence.py` tells commands whether a database has a store.
* `store.py` runs the transactions on threads, through `database.py`, which classifies their errors.
* `sweeping.py` schedules the batches that remove what `obsolete_rows.py` finds.
* `listener.py` and `notify.py` wake waiters on PostgreSQL.
* `pipeline.py` lets statements share a round trip (`libpq_pipeline.py`). `direct_calls.py` lets a thread bypass the event loop.
* The ledger also uses these, so nothing is imported here: `engines.py`, `borrowing.py` and `poolers.py` (connections),
  `namespaces.py` and `ddl.py` (PostgreSQL schemas), and `files.py` and `sqlite_pool.py` (the file of a SQLite database).
"""
