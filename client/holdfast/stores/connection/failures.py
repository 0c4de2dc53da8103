"""Decides whether a request may be retried after a failure, and builds the error to raise when no retry is left."""

from __future__ import annotations

import math
from typing import Final

from msgspec import Struct

from holdfast import wire
from holdfast.errors import UnknownOutcome, Unreachable
from holdfast.protocol.decoding import decode_problem
from holdfast.stores.connection.error_responses import http_status_of_error
from holdfast.stores.connection.retry import FailureKind
from holdfast.stores.connection.transport import FailedTry, NoResponse, NotSent, Response

BUSY_CODES: Final = frozenset({wire.Code.NO_LEADER, wire.Code.OVERLOADED})
CROWDED_KEY_DETAIL: Final = "very many ended holds of the key are still being removed"
"""The text of the lock table's `overloaded` for a crowded key. Nothing else tells that refusal from the overload of a node."""


class RetryableFailure(Struct, frozen=True):
    """A failure after which a request may be retried, such as a connection error, a timeout or a `no_leader` response."""

    endpoint: str
    failure: FailureKind
    message: str
    retry_after: float | None = None
    """The delay that the node requested, if it stated one."""
    is_overloaded: bool = False
    is_key_crowded: bool = False
    """Whether the refusal concerns only the keys of this request, in a store that answers all else (`crowded_keys.py`)."""
    is_paused: bool = False
    """Whether that is because a SQL or Redis store has paused its grants."""
    is_lasting: bool = False
    is_disk_full: bool = False
    unsent: NotSent | None = None


class RetryState(Struct):
    """The state of one request across its retries."""

    is_budgeted: bool = False
    """Whether the next hedge or retry needs the client's `RepeatBudget`."""
    at_risk_at: float = -math.inf
    """For a renewal, the time at which its lease is at risk."""
    tries: int = 0
    hedges: int = 0
    may_have_acted: bool = False
    last_error: str = "nothing was tried"
    cause: str = ""
    """The last `no_leader` or `overloaded` message, or an earlier connection error, to include in a later timeout error."""
    lasting_failures: int = 0
    """The number of consecutive failures that an immediate retry would not fix."""
    unsent: NotSent | None = None
    """The connection error of the last try, if it had one."""
    is_disk_full: bool = False
    """Whether the last try was refused because the store's disk is full."""
    others: int = 0
    """The number of other endpoints that were unreachable too."""

    def record_failure(self, failed: RetryableFailure) -> None:
        """Update the request's retry state with its latest failure, including whether the request may have taken effect."""
        self.last_error = failed.message
        if failed.failure is FailureKind.REFUSED or (failed.unsent and not self.cause):
            self.cause = failed.message
        self.may_have_acted |= failed.failure is FailureKind.UNKNOWN
        self.lasting_failures = self.lasting_failures + 1 if failed.is_lasting else 0
        self.unsent = failed.unsent
        self.is_disk_full = failed.is_disk_full

    def build_error(self) -> UnknownOutcome | Unreachable:
        """Build the error for a request that has no retry left."""
        before = f"; before: {self.cause}" if self.cause not in ("", self.last_error) else ""
        message = f"last: {self.last_error}{before}"
        if self.may_have_acted:
            return UnknownOutcome(f"timed out with an unknown outcome ({message})")
        if self.lasting_failures and self.unsent is not None:
            return unreachable_error(self.unsent, self.others)
        if self.lasting_failures:
            error = Unreachable(self.last_error)
            error.is_disk_full = self.is_disk_full
            return error
        return Unreachable(f"no node accepted the request before the timeout ({message})")


def classify_outcome(outcome: Response | FailedTry) -> Response | RetryableFailure:
    """Return the response if it is definite, or else the failure to retry."""
    endpoint = outcome.endpoint
    if isinstance(outcome, FailedTry):
        error = outcome.error
        if isinstance(error, NoResponse):
            return RetryableFailure(endpoint, FailureKind.UNKNOWN, str(error))
        return RetryableFailure(
            endpoint, FailureKind.NOT_SENT, str(error), is_lasting=error.is_lasting, unsent=error
        )
    if (code := outcome.code) is None:
        return outcome
    body = decode_problem(outcome.body)
    message = f"{endpoint}: {code}: {body.detail}"
    if code in BUSY_CODES:
        after_ms = body.retry_after_ms
        is_key_crowded = body.paused or body.detail == CROWDED_KEY_DETAIL
        return RetryableFailure(
            endpoint,
            FailureKind.REFUSED,
            message,
            retry_after=None if after_ms is None else after_ms / wire.MS_PER_SECOND,
            is_overloaded=code == wire.Code.OVERLOADED and not is_key_crowded,
            is_key_crowded=is_key_crowded,
            is_paused=body.paused,
            # A full or read-only store also changes nothing, but reports that a retry will not help.
            is_lasting=body.lasting,
            is_disk_full=body.limit == wire.DISK_LIMIT,
        )
    if code == wire.Code.UNKNOWN_OUTCOME or http_status_of_error(outcome) >= 500:
        return RetryableFailure(endpoint, FailureKind.UNKNOWN, message)
    return outcome


def unreachable_error(error: NotSent, others: int = 0) -> Unreachable:
    """Build the `Unreachable` error, with its remedy, for a failed connection. `others` counts further failed endpoints."""
    where = f" (nor can the other {others})" if others else ""
    message = Unreachable(f"{error}{where}" + (f". {error.remedy}" if error.remedy else ""))
    message.may_be_starting = error.may_be_starting
    message.is_tls_failure = error.is_tls_failure
    return message
