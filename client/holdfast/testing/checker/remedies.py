"""Chooses the remedy for a broken safety rule.

One rule can break for several reasons. The books differ from the provider after a repeated booking, after half a booking, and
after a swallowed error. So each remedy follows from what the handler did in the failing scenario (`evidence.py`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.payments.outcomes import Declined, Paid, Reversed
from holdfast.testing.checker.interception import BODY, BOOK

if TYPE_CHECKING:
    from holdfast.testing.checker.evidence import Evidence, Request
    from holdfast.testing.checker.worker import Worker

_SEND_KEY: Final = "Send current_grant().idempotency_key, unchanged, with every request."
_LIST_ONLY_UNSENT: Final = "List an error in no_effect only if it proves that no request of the handler has reached the provider."
_USE_ONE_TRANSACTION: Final = (
    "A failure left half a booking, which the retry did not complete. "
    "Make all writes of the booking in one transaction."
)
_REVERSE_ONLY_BOOKED: Final = (
    "book can get Reversed without Paid before it. Reverse only a payment that is in the books."
)


class Adviser:
    """Words the remedy for each rule that has several causes, from the `evidence` of one scenario."""

    def __init__(self, worker: Worker, evidence: Evidence) -> None:
        self._worker, self._handler = worker, worker.handler
        self._evidence = evidence

    def explain_double_charge(self) -> str:
        """Return the remedy for money that has moved twice."""
        repeat = self._evidence.find_repeated_request()
        if repeat is None:
            return "Move money with only one request, and only in the handler itself."
        first, second = repeat
        if first.run.lock_key != second.run.lock_key:
            return (
                f"The deliveries locked {first.run.lock_key!r} and {second.run.lock_key!r}. "
                "Build the lock key only from values that are equal in every delivery."
            )
        return self._blame_swallowed_error() or self._explain_repeat(first, second)

    def explain_double_booking(self) -> str:
        """Return the remedy for an outcome that was booked twice."""
        if self._evidence.has_interrupted_booking():
            return "Make the booking idempotent: write it and the mark that detects a repeat in one transaction."
        return "Make the booking idempotent."

    def explain_false_decline(self) -> str:
        """Return the remedy for a decline of a payment whose money has moved."""
        return (
            self._blame_swallowed_error()
            or self._blame_lookup()
            or self._blame_precondition()
            or "Decline only on a definite and final refusal by the provider, and re-raise every other error."
        )

    def explain_false_success(self) -> str:
        """Return the remedy for a success without money."""
        remedy = "Report a success only for money that is captured, and let "
        if self._handler.is_payment:
            remedy += "find return Reversed for money that has come back."
        else:
            remedy += "recover return NOT_DONE if it finds nothing. Raise for a declined or pending payment."
        return self._blame_swallowed_error() or remedy

    def explain_wrong_books(self, charges: list[object], bookings: list[object]) -> str:
        """Return the remedy for `bookings` that differ from `charges`."""
        if self._evidence.has_repeated_booking():
            return self.explain_double_booking()
        cause = self._blame_swallowed_error() or self._blame_lookup()
        if cause:
            return cause
        if self._is_half_booked():
            return _USE_ONE_TRANSACTION
        if not charges:
            return self._explain_booking_without_money()
        if not bookings:
            return self._explain_missing_booking()
        return "Book the amount that was charged, and let charges and bookings describe a payment by the same value."

    def explain_unfinished(self) -> str:
        """Return the remedy for a payment that stays open without any fault."""
        last = self._evidence.runs[-1]
        if last.name != BOOK or last.has_returned:
            remedy = f"Let {self._handler.lookup_name} report a paid payment"
            if not self._handler.is_payment:
                remedy += ", and make its booking idempotent"
            return f"{remedy}. If it reads the provider's events, let `later` store them."
        kinds = self._evidence.list_booked_kinds()
        if isinstance(last.outcome, Reversed) and Paid not in kinds:
            return _REVERSE_ONLY_BOOKED
        equal_runs = [run for run in self._evidence.runs if run.outcome == last.outcome]
        if any(run.has_booked() for run in equal_runs):
            return "Make the booking idempotent, so that a repeat returns without an error."
        if self._is_half_booked():
            return _USE_ONE_TRANSACTION
        return f"Let book accept {type(last.outcome).__name__}, also as a repeat or after another outcome."

    def _explain_repeat(self, first: Request, second: Request) -> str:
        """Return the remedy for a request that the provider has not recognized as a repeat."""
        key_problem = _compare_keys(first, second)
        # `resend_for=0` would only turn these double charges into false declines, or change nothing.
        lookup_problem = self._blame_lookup() or self._blame_skipped_lookup(first, second)
        if lookup_problem and key_problem:
            return f"{key_problem} {_SEND_KEY} {lookup_problem}"
        if lookup_problem:
            return lookup_problem
        send_once = "pass resend_for=0"
        if not self._handler.is_payment:
            send_once = "use `payment` with resend_for=0"
        if first.run is second.run:
            if key_problem and first.find_idempotency_key() is not None:
                return f"{key_problem} {_SEND_KEY}"
            send_once = f"remove the retry from the handler, and {send_once}"
        without_keys = f"If the provider has no idempotency keys, {send_once}."
        if key_problem:
            return f"{key_problem} {_SEND_KEY} {without_keys}"
        return (
            f"Both requests had the same idempotency key, but the provider charged again. {without_keys} "
            "If it forgets them, keep resend_for below the time for which it keeps them."
        )

    def _explain_booking_without_money(self) -> str:
        kinds = self._evidence.list_booked_kinds()
        writers = [run for run in self._evidence.runs if run.has_booked()]
        if writers and isinstance(writers[-1].outcome, Declined):
            return "book has changed the books for Declined. Book money only for Paid, and undo only what is in the books."
        if writers and isinstance(writers[0].outcome, Reversed):
            return _REVERSE_ONLY_BOOKED
        if Reversed in kinds:
            return "Let book undo the booking when it gets Reversed."
        if Paid in kinds:
            return self.explain_false_success()
        if self._handler.is_payment:
            return "Book only in book. If the handler must book first, as for a refund, let book undo that when it gets Declined."
        return "Book only after the provider has the money. If the handler reserves the amount, leave that out of bookings."

    def _explain_missing_booking(self) -> str:
        if not self._evidence.runs[-1].has_returned:
            return _LIST_ONLY_UNSENT
        if self._handler.is_payment:
            return "Let book itself write every Paid to the books, also after a Declined."
        return "Book the payment both in the handler and in recover."

    def _is_half_booked(self) -> bool:
        """Return whether a booking was interrupted, and the same booking was tried again."""
        *earlier, last = self._evidence.runs
        kinds = [type(run.outcome) for run in earlier if run.fault is not None]
        return self._evidence.has_interrupted_booking() and type(last.outcome) in kinds

    def _blame_swallowed_error(self) -> str | None:
        for run in self._evidence.runs:
            if run.fault is not None and run.has_swallowed_error():
                return (
                    f"The {type(run.fault.error).__name__} of {run.fault.point.name} was caught in {run.name}. "
                    "Re-raise that error, so that Holdfast keeps the payment open."
                )
        return None

    def _blame_lookup(self) -> str | None:
        if not any(run.has_missed_payment() for run in self._evidence.runs):
            return None
        admit_doubt = "return UNKNOWN" if self._handler.is_payment else "raise"
        scope = "every payment, however old" if self._evidence.has_expired else "every payment"
        return (
            f"{self._handler.lookup_name} missed a payment that the provider had. "
            f"Let it find {scope}, or {admit_doubt} if it cannot see a request that was sent."
        )

    def _blame_skipped_lookup(self, first: Request, second: Request) -> str | None:
        if self._evidence.has_expired and not self._worker.has_lookup:
            return (
                "With verify=False, recover is not asked about a key whose record has expired. "
                "This recover can look the payment up, so pass verify=True."
            )
        runs = self._evidence.runs
        if runs.index(second.run) == runs.index(first.run) + 1:
            return f"The handler's error left the key free. {_LIST_ONLY_UNSENT}"
        return None

    def _blame_precondition(self) -> str | None:
        senders = [each.run for each in self._evidence.requests]
        for run in self._evidence.runs:
            if run.name == BODY and isinstance(run.result, Declined) and run not in senders:
                return (
                    "The handler declined a retry without asking the provider. "
                    "Let its precondition accept what an earlier attempt of the same payment has written."
                )
        return None


def _compare_keys(first: Request, second: Request) -> str | None:
    """Return a sentence on what is wrong with the idempotency keys of two requests, or None if both had the same key."""
    first_key = first.find_idempotency_key()
    second_key = second.find_idempotency_key()
    if first_key != second_key:
        return f"The idempotency keys differed: {first_key!r} and {second_key!r}."
    if first_key is not None:
        return None
    for name, value in first.fields.items():
        other = second.fields.get(name)
        if value != other:
            return f"The requests differed in {name}, which may be the idempotency key: {value!r} and {other!r}."
    return "The check saw no idempotency key in the requests."
