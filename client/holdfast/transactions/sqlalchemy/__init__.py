"""The watcher of SQLAlchemy's transactions. It is imported only after the ORM.

Begin with `sessions.py`:

    sessions.py         lets results and locks wait for the transaction of a session
    selection.py        finds the session that `transaction=` selects
    tracking.py         records the transactions and connections of all sessions
    changes.py          tells whether a session has uncommitted changes
    connections.py      detects the end of a connection's transaction
    statements.py       follows a connection's statements, and runs Holdfast's own queries
    mysql_snapshots.py  serves the warning about old snapshots
    listeners.py        adds listeners while the application is running
"""
