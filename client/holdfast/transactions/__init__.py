"""Keeps locks held, and delays results, until the application's Django or SQLAlchemy transaction has ended.

Begin with `frameworks.py`, which has the two rules of every watcher and finds the caller's open transactions. `keeping.py` has the
steps that let a transaction keep a lock, and `locks.py` adds them to a plain lock; those for a result are in `once/commits.py`.
`django.py` and `sqlalchemy/` are the watchers, and `statements.py` tells them what a statement's text means.

**The watchers are frozen.** They get fixes, but no new framework, SQL pattern or heuristic. Each of their mechanisms decides
outcomes of released programs, so none can be removed, and each further one would have to stay for good. A program that they do not
cover commits under the lock, or inside its `once` function.

This file imports nothing, so that a plain lock loads nothing of the package.

Mistakes to avoid:
* Awaiting the store, or running a query, in an event that precedes a COMMIT or ROLLBACK. A cancellation at that point makes
  SQLAlchemy forget a transaction that is still open, and an unrelated request may commit its rows.
* Relying on an event to learn that a transaction has ended. The event may never come, and the lock would stay held. Read the end
  from the transaction's state.
"""
