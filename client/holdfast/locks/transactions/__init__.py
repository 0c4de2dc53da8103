"""Keeps locks held, and delays results, until the application's Django or SQLAlchemy transaction has ended.

**A lock lasts until what was written under it is committed, and code under it sees what the previous holder committed.** Begin with
`uses.py` for locks, and with `frameworks.py` for results and for the two rules of every watcher:

    uses.py              lists the locks under which code runs, and lets a writing transaction keep them
    watched_locks.py     the steps of a plain lock before and after its grant
    kept_locks.py        one transaction's share in one hold
    keeping.py           lets the transaction that `transaction=` names keep a lock; `locks.py` adds that to a lock object
    frameworks.py        finds the transactions for which a result waits; the steps are in `once/commits.py`
    handlers.py          lists the handlers under which code runs
    snapshot_watch.py    refuses a read from an old snapshot on MySQL and MariaDB
    statements.py        tells what a statement's text means
    django.py            the watcher of Django's transactions
    django_uses.py       reports Django's writes under a lock
    django_commits.py    releases the locks of a Django transaction, and stops it after a loss
    django_snapshots.py  reports Django's reads to `snapshot_watch.py`
    sqlalchemy/          the watcher of SQLAlchemy's transactions

The watchers use only the frameworks' public hooks, except for Django's `run_on_commit`. Where no hook shows a commit, they refuse
the call. This file imports nothing, so that a program loads only the watchers of its own frameworks.

Mistakes to avoid:
* Awaiting the store, or running a query, in an event that precedes a COMMIT or ROLLBACK. A cancellation at that point makes
  SQLAlchemy forget a transaction that is still open, and an unrelated request may commit its rows.
* Relying on an event to learn that a transaction has ended. The event may never come, and the lock would stay held. Read the end
  from the transaction's state.
"""
