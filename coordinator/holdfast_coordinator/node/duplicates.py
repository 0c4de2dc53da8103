"""A fast path on which the leader refuses a duplicate of finished work from its own lock table, without a log entry.

The answer is linearizable, because it leaves only after a quorum has confirmed the leader (`raft/core/confirmation.py`). But the
table does not remember it, so it does not hold for other copies of the request:

    time 0  a worker sends an acquire to n1, which is paused
    time 1  it repeats the acquire at n2, gets `already_done`, and forgets the request
    time 2  an operator reopens the key
    time 3  n1 wakes up and forwards the first copy, which is granted to nobody

So only a client's *first try* takes this path, and the client accepts its answer only if it has sent no other try. Whatever is
not confirmed promptly goes through the log like any request.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from holdfast.table.formats.levels import FIRST_TRIES_LEVEL
from holdfast.table.once.duplicates import find_refusal
from holdfast.table.operations import Acquire
from holdfast_coordinator.record_store.database import StoreDamaged

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.table.outcomes import Refused
    from holdfast_coordinator.node.applied_table import LockTableReplica
    from holdfast_coordinator.node.types import Submission
    from holdfast_coordinator.raft.ports import EnginePort

CONFIRMATION_MS_MAX: Final = 250
"""How long a duplicate waits for the confirmation before it goes to the log, whose timeouts then apply."""


class DuplicateResponder:
    """Answers the first tries of duplicates at the leader. `send_to_log` gets those that it has taken and cannot answer."""

    def __init__(
        self,
        engine: EnginePort,
        table: LockTableReplica,
        send_to_log: Callable[[list[Submission]], None],
    ) -> None:
        self._engine = engine
        self._table = table
        self._send_to_log = send_to_log
        self._unconfirmed: dict[Submission, Refused] = {}

    def try_take(self, submission: Submission) -> bool:
        """Take over an admitted first try if it is a duplicate. Return False if it must go through the log."""
        refusal = self._read_refusal(submission)
        if refusal is None:
            return False
        self._unconfirmed[submission] = refusal
        if self._engine.confirm_read(partial(self._respond, submission)):
            return True
        del self._unconfirmed[submission]
        return False

    def give_up_overdue(self, now_ns: int) -> None:
        """Send the duplicates to the log that have waited too long."""
        admitted_by_ns = now_ns - CONFIRMATION_MS_MAX * 1_000_000
        self._give_up([each for each in self._unconfirmed if each.admitted_ns <= admitted_by_ns])

    def give_up_all(self) -> None:
        """Send all waiting duplicates to the log, because no confirmation will come."""
        self._give_up(list(self._unconfirmed))

    def _read_refusal(self, submission: Submission) -> Refused | None:
        table, operation = self._table, submission.operation
        if table.level < FIRST_TRIES_LEVEL or not table.is_table_readable:
            return None
        if not (type(operation) is Acquire and self._engine.is_leader):
            return None
        try:
            return find_refusal(table.machine.state, operation)
        except StoreDamaged:  # the store has reported it, and the node stops serving
            return None

    def _respond(self, submission: Submission) -> None:
        if (refusal := self._unconfirmed.pop(submission, None)) is not None:
            submission.respond_if_pending(refusal)

    def _give_up(self, submissions: list[Submission]) -> None:
        for submission in submissions:
            del self._unconfirmed[submission]
        if submissions:
            self._send_to_log(submissions)
