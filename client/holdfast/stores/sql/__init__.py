"""The lock store on PostgreSQL, MySQL, MariaDB and SQLite, built on SQLAlchemy.

Begin with `store.py`, which runs the transactions of `calls/` on worker threads. The rules are written once for all databases, and
reach a database's own code only through `Dialect`.

A line of this table imports only the lines below it, and the names in one line do not import each other. That also holds inside
functions and under `TYPE_CHECKING`. `lint-imports` checks it.

| part | what belongs there |
| --- | --- |
| `postgresql/`, `mysql/`, `sqlite/` | what is particular to one database. `DIALECTS` loads one by its name |
| `store.py`, `presence.py` | the entry points: the store, and the commands' probe for an existing store |
| `first_tries.py`, `recovery.py`, `sweeping.py` | which transaction runs, and when |
| `call_batches.py` | how the ready calls of one client come to share a transaction |
| `runner/` | how a client runs a transaction: retries, checks of the tables, threads, kept connections |
| `calls/` | the transactions |
| `rows/` | the reading and writing of each table, inside a transaction |
| `dialect/` | what a database must provide |
| `losses/` | the evidence of lost data: the marker, witnesses and scans |
| `schema/` | the tables, their creation and migration, and the statements that all databases share |
| `connections/` | engines, deadlines, pipelines and the drivers' errors, without knowledge of any table |

The ledger may use any module that does not lead to `schema/tables.py`. So that it can, no `__init__.py` here imports a module.

docs/internals/sql-store.md explains the design. Three mistakes are possible in every part:
* A branch on the kind of database scatters that database over the store, and the next database silently takes one of the
  branches. Add a method to `Dialect` instead, and override it in the database's folder.
* A new column, table or stored value can break the workers of the previous release, which share the tables. And the rows of every
  release must stay readable. `schema/tables.py` says what to do.
* Two threads that first decode a struct type together crash the process (`wire.prepare_structs`). Build its decoder at import.
"""
