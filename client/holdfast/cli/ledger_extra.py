"""Updates the payment ledger for `holdfast force --ledger`.

The ledger is imported inside the functions, so that the other commands work without the `ledger` extra.
"""

from __future__ import annotations

import importlib

from holdfast.cli import exit_codes
from holdfast.cli.errors import explain_missing_extras
from holdfast.cli.output import fail
from holdfast.errors import Unsuitable
from holdfast.fencing import Stale


def require_ledger_extra() -> None:
    """Exit with installation advice if the `ledger` extra is missing."""
    with explain_missing_extras("ledger", "--ledger"):
        importlib.import_module("holdfast_ledger")


def raise_ledger_minimum_fence(url: str, key: str, floor: int) -> bool:
    """Make the ledger at `url` reject fencing tokens below `floor` for `key`.

    Returns False if the ledger has already seen a newer token, which has the same effect. Exits if the update fails.
    """
    from sqlalchemy.exc import SQLAlchemyError

    from holdfast_ledger import Ledger

    try:
        with Ledger(url) as ledger:
            ledger.raise_floor(key, floor)
    except Stale:
        return False
    except (SQLAlchemyError, ImportError, NotImplementedError, ValueError, Unsuitable) as error:
        fail(f"the ledger was not updated: {error}", exit_codes.FAILED)
    return True
