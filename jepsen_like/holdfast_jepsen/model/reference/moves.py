"""The reference model's rules for moves: the change of their state, and what a seal does to waiters and imports."""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast.table.outcomes import MoveInForce, Refused
from holdfast.table.rules import seals
from holdfast_jepsen.model.reference.records import refused

if TYPE_CHECKING:
    from holdfast.table.operations import ChangeMove, ImportRecords, Origin
    from holdfast_jepsen.model.reference.table import Table

LEVEL = 13


def change_move(table: Table, origin: Origin, op: ChangeMove) -> None:
    """Set the state of the move if it is the expected one. A new seal begins to refuse the waiters."""
    was_open = table.seal is None
    if table.move == op.expected:
        table.move = op.new
    else:
        table.count("move not as expected")
    table.emit(origin, MoveInForce(table.move))
    if was_open:
        refuse_newest_waiters(table)
    elif table.seal is None and table.waiting():
        table.count("seal lifted before a waiter's turn")


def refuse_newest_waiters(table: Table) -> None:
    """Refuse the waiters of a sealed table, newest first, until they have as many keys as one log entry allows."""
    keys = 0
    for request in reversed(table.waiting()):
        if table.seal is not None and keys < seals.REFUSED_KEYS_PER_ENTRY:
            keys += len(request.keys)
            table.count("waiter refused in its turn")
            table.refuse(request, table.seal)


def check_import(table: Table, op: ImportRecords) -> Refused | None:
    """Return the refusal of an import that does not fit the state of the move, or None."""
    if op.move is None:
        return table.seal
    if table.move is not None and (table.move.id, table.move.stage) == (op.move, "receiving"):
        table.count("import of a move")
        return None
    table.count("import of another move")
    return refused("conflict")
