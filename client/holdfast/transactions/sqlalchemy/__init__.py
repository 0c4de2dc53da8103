"""The watcher of SQLAlchemy's transactions. It is imported only after the ORM.

Begin with `sessions.py`, which finds the transaction of the session that `selection.py` has chosen. `connections.py` detects the
end of that transaction, and `statements.py` follows its statements and runs Holdfast's own queries. `listeners.py` adds listeners
while the application is running, and `mysql_snapshots.py` serves the warning about old snapshots.
"""
