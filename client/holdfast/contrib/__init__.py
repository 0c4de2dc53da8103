"""Integrations with Celery, Starlette and FastAPI, Django, and Prometheus.

Each framework is imported only by its own module and has its own extra. `leading` is the part of the Starlette integration
that works in any asyncio program.
"""

from __future__ import annotations

import os
import socket


def process_owner() -> str:
    """Return the default lock owner for this process, as `hostname:pid`."""
    return f"{socket.gethostname()}:{os.getpid()}"
