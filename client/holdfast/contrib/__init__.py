"""Integrations, a module for each framework: `celery`, `starlette` (also for FastAPI), `django`, and `prometheus`.

Rule: only its own module imports a framework, so it is needed only where it is used. Each has an extra of its own. `leading` is
the part of `starlette` that works in any asyncio program. docs/guide/frameworks.md shows them all.
"""

from __future__ import annotations

import os
import socket


def process_owner() -> str:
    """What others see as the holder: enough to find the process, nothing about the person."""
    return f"{socket.gethostname()}:{os.getpid()}"
