"""The errors of the ledger; all except `CommitUnknown` mean that the call changed nothing.

`holdfast.fencing.Stale` belongs to the same family. An exception of the database itself (`sqlalchemy.exc.DBAPIError`: no
connection, a lock time-out) comes before the commit, so that call changed nothing either.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast.errors import HoldfastError, UnknownOutcome
from holdfast_ledger.schema import REFUND

if TYPE_CHECKING:
    from holdfast_ledger.schema import Payment


class Duplicate(HoldfastError):
    """The capture, or the refund with this id, is already booked, usually by an earlier delivery of the message.

    Treat the message as done, unless `differences` shows that it reused the id for a different request.

    Attributes:
        recorded: The existing booking.
        differences: The names of the fields in which the request differs from that booking.
    """

    def __init__(self, recorded: Payment, differences: tuple[str, ...]) -> None:
        mismatch = f"; the request differs in {', '.join(differences)}" if differences else ""
        hint = "; a further refund needs its own refund_id" if recorded.action == REFUND else ""
        super().__init__(f"{recorded.action} of this payment is already recorded{mismatch}{hint}")
        self.recorded = recorded
        self.differences = differences

    def __reduce__(self) -> tuple[type[Duplicate], tuple[Payment, tuple[str, ...]]]:
        """Pickle both arguments, so that the error can cross a process pool."""
        return type(self), (self.recorded, self.differences)


class NotCaptured(HoldfastError):
    """The payment to refund has not been captured; retry after the capture, or report the message."""


class RefundRefused(HoldfastError):
    """The refund exceeds the refundable amount, or its customer or currency differs from the capture.

    Report the message; a retry fails in the same way.
    """


class CommitUnknown(UnknownOutcome):
    """The response to a commit was lost, so the transaction may or may not have taken effect.

    Retry with the same arguments while you hold the lock. If the first call took effect, a capture or refund raises
    `Duplicate` without `differences`, and `raise_floor` succeeds again. Do not respond to the customer before you know the
    outcome.
    """


class UnsafeFile(HoldfastError):
    """The ledger's SQLite file is unsafe to use, and nothing was recorded.

    Either other processes could write to it without seeing this process's writes, or it was removed or replaced while open.
    The message explains how to access the file safely. Restore a removed file before reopening the ledger: an empty ledger
    would capture every payment again.
    """


class Unbalanced(HoldfastError):
    """The ledger's entries are inconsistent; stop processing and inspect the payments that the message names."""
