"""The seal of a move: a table whose records move to another store, or have not fully arrived from one, grants nothing.

Invariant: while `State.seal` is set, no lock is granted and no request joins a queue. Every rule that grants reads that one
attribute. The records of `once` then change only through the holds that remain, and through the imports of the move.
A listing of due keys is refused too, so that a forgotten reconciler learns of the seal even if it has nothing to do.

The waiters are refused a bounded number at a time, newest first, so that no refusal unblocks another waiter. One that reaches
its key or its timeout before its turn gets the same refusal.
"""

from __future__ import annotations

from typing import Final

from holdfast.table.containers.steps import Steps, run_first_steps
from holdfast.table.operations import ChangeMove, Origin
from holdfast.table.outcomes import MoveInForce
from holdfast.table.rules.validation import check_move_change
from holdfast.table.state import OutcomeList, State
from holdfast.table.table import refuse_waiter

REFUSED_KEYS_PER_ENTRY: Final = 4_096
"""The keys whose waiters are refused by the operation that seals the table, and by each later entry."""


def change_move(
    state: State, origin: Origin, operation: ChangeMove, out: OutcomeList
) -> Steps | None:
    """Set the state of the move if it is the expected one, and answer with the state in force. This never raises."""
    if (refusal := check_move_change(operation)) is not None:
        out.append((origin, refusal))
        return None
    was_sealed = state.seal is not None
    if state.move == operation.expected:
        state.set_move(operation.new)
    out.append((origin, MoveInForce(state.move)))
    return None if was_sealed else run_first_steps(refuse_newest_waiters(state, out))


def refuse_newest_waiters(state: State, out: OutcomeList) -> Steps:
    """Refuse as many waiters as one entry may, if the table is sealed."""
    if state.seal is None:
        return
    newest, keys_left = [], REFUSED_KEYS_PER_ENTRY
    for waiter in reversed(state.waiters.values()):
        if keys_left <= 0:
            break
        newest.append(waiter)
        keys_left -= len(waiter.keys)
    for waiter in newest:
        refuse_waiter(state, waiter, state.seal, out)
        yield
