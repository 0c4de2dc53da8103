"""The watcher of SQLAlchemy's transactions. It is imported only after SQLAlchemy, and loads the ORM only if the program has.

Begin with `sessions.py`:

    sessions.py         lets results and locks wait for the transaction of a session
    uses.py             tells the uses of plain locks about statements
    session_uses.py     tells them about sessions, and lets unflushed changes keep a lock
    unflushed.py        compares a session's unflushed objects with an earlier copy
    connection_commits.py  lets locks wait for the transaction of a connection
    handler_writes.py   finds the transactions in which a handler has written
    handler_sessions.py adds the sessions in which it has left unflushed changes
    joined_savepoints.py  tells whether a session has written in its savepoint on the caller's connection
    selection.py        finds the session that `transaction=` selects
    tracking.py         records the transactions and connections of all sessions
    changes.py          tells whether a session has uncommitted changes
    connections.py      detects the end of a connection's transaction
    statements.py       follows a connection's statements, and runs Holdfast's own queries
    mysql_snapshots.py  reports the reads that may come from an old snapshot
    reloading.py        reloads the objects that were loaded before a grant
    expiry.py           does so for a blocking session, and undoes it for a detached object
    refreshing.py       does so for attributes that cannot load on access
    object_states.py    tells which attributes may be reloaded
    listeners.py        adds listeners while the application is running
"""
