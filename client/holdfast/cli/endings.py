"""The words for how a hold has ended, and the command that reopens its key.

They are apart from `formatting.py`, so that `holdfast lock` starts without the modules that describe payments.
"""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import holdfast


def describe_ending(hold: holdfast.Previous | holdfast.Closure | holdfast.Record) -> str:
    """Return one word for how a lock hold ended, such as "released", "expired" or "failed".

    The API reports a failed hold as released, with a flag.
    """
    return "failed" if hold.failed else hold.ended or ""


def format_resolve_command(key: str, token: int | None) -> str:
    """Return the command line that reopens a key, quoted for a shell."""
    return (
        f"holdfast resolve {shlex.quote(key)} --token {token or '...'} --reason ... --operator ..."
    )
