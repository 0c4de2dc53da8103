"""The watcher of SQLAlchemy's transactions. It is imported only after the ORM.

Begin with `sessions.py`, which finds a session's transaction. `connections.py` detects the end of that transaction, `statements.py`
follows its statements and runs Holdfast's own queries, and `listeners.py` adds listeners while the application is running.
`mysql_snapshots.py` serves the warning about old snapshots.
"""
