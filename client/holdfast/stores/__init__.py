"""Gets a request to a store: a cluster, memory, SQLite, PostgreSQL, MySQL, MariaDB or Redis, selected by address.

`connection/` repeats a request until it has a definite response, and has the transports to a cluster.

`base.py` defines the interface that SQL and Redis implement, and `transport.py` connects it to the client. `memory/` runs the
cluster's own lock table in-process. All stores therefore share the client's sessions, renewals and retries. `capabilities.py`
lists their guarantees. `sql/` and `redis/` need extras, so `address.py` imports them on demand.

A new SQL database needs only a dialect (`sql/dialect/`). To add any other store, with `redis/store.py` as the model:
1. Subclass `Store` (`transport.py`), whose docstrings are the contract. `waiting.py` has the loop of a waiting acquire, and
   `base.py` builds the grants, views and refusals.
2. Declare its guarantees in `capabilities.py`, with `calls=SupportedOperations.LOCKS`, add them to `ALL`, and run `make generate`.
3. In `address.py`, add it to `_parse_address_text`, `EXAMPLES` and `create_store_transport`, which takes an unknown store for SQL.
   Import it only there. In pyproject.toml, make its driver an extra, and extend the import contract for drivers.
4. In tests/conformance, add it to each `STORES` that has `redis`, with a fixture like `redis_url`. A store with a server also
   belongs in `NEEDS`, `NETWORKED` and the test kit's `REQUIREMENTS`. Begin with `test_locks.py`. Its first tests need only
   sessions, `acquire` and `release`; those of waiting also need `read_lock` to report the queue.

For `once` and `payment`, with `sql/store.py` as the model:
1. Store `request.attempt` atomically with the grant, and refuse closed keys. A release and the end of a session must close the
   key of an unfinished attempt. Take these rules from `table/once/`, as `sql/rows/attempts.py` does.
2. Override `run_record_call` for all of `_RECORD_CALLS`. Start a verification period whenever the store may have lost records
   (`table/once/verification.py`), and declare `calls=SupportedOperations.ONCE`.
3. Add it to each `STORES` that has both `sqlite` and `cluster`, and teach the test of full result storage how to fill it.
   Extend `holdfast doctor` and `ReconcilerMetrics`, which check only `SQL_STORES`.
"""
