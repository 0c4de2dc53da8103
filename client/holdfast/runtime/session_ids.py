"""Generation of session ids, for clients, nodes and the memory store."""

from __future__ import annotations

import secrets
from typing import Final

SESSION_ID_BYTES: Final = 16
"""The random bytes in a session id. It must be unguessable, because it authorizes requests for the session."""


def new_session_id() -> str:
    """Generate a random session id."""
    return secrets.token_hex(SESSION_ID_BYTES)
