"""The only import of the ledger by the command: `force --ledger`.

Rule: as in `server_extra.py`: imported inside the function, so that everything else works where only the client is installed.
"""

from __future__ import annotations

import importlib

from holdfast.cli import exit_codes
from holdfast.cli.errors import require_extras
from holdfast.cli.output import fail
from holdfast.fencing import Stale


def require_ledger() -> None:
    """Raises `Refusal` if there is no ledger to tell: asked before anything is forced."""
    with require_extras("ledger", "--ledger"):
        importlib.import_module("holdfast_ledger")


def raise_ledger_floor(url: str, key: str, floor: int) -> bool:
    """Have the ledger at `url` refuse fences of `key` below `floor`. False: it knows a newer one already, with the same effect.
    Raises `Refusal` if the ledger cannot be reached."""
    from sqlalchemy.exc import SQLAlchemyError

    from holdfast_ledger import Ledger

    try:
        with Ledger(url) as ledger:
            ledger.raise_floor(key, floor)
    except Stale:
        return False
    except (SQLAlchemyError, ImportError, NotImplementedError, ValueError) as error:
        fail(f"the ledger was not updated: {error}", exit_codes.FAILED)
    return True
