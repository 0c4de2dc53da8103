"""Integrations with Celery, Starlette and FastAPI, Django, and Prometheus.

Each framework is imported only by its own module and has its own extra. `leading` is the part of the Starlette integration
that works in any asyncio program.

Mistakes to avoid:
* Awaiting the store, or running a query, in an event that precedes a COMMIT or ROLLBACK. A cancellation at that point makes
  SQLAlchemy forget a transaction that is still open, and an unrelated request may commit its rows.
* Relying on an event to learn that a transaction has ended. The event may never come, and the lock would stay held. Read the end
  from the transaction's state. `once/transactions.py` explains both rules for the watchers of transactions.
"""

from holdfast.settings import process_owner as process_owner
