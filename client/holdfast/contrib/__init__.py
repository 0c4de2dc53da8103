"""Integrations with Celery, Starlette and FastAPI, Django, and Prometheus.

Each framework is imported only by its own module and has its own extra. `leading` is the part of the Starlette integration
that works in any asyncio program. `mutex` adapts a lock to libraries that expect a `threading.Lock`. The watchers of
transactions are in `locks/transactions/`.
"""
