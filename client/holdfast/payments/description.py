"""Describes a payment's closed key for operators: the outcome, whether it is booked, and the next step.

The console, `show`, `closed`, `resolve` and `doctor` all use this description. It is derived whenever a key is read.

Invariants:
* A key counts as a payment only on evidence: a note, an error that only `payment` reports, or a result in its own form.
* `label`, `next_step` and `loss` contain no text from a client.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, cast

from msgspec import UNSET
from msgspec.structs import replace

from holdfast import wire
from holdfast.payments.outcomes import Paid
from holdfast.payments.progress import Decision, Progress, decode_note
from holdfast.protocol.views import ClosedKeyView, PaymentView

if TYPE_CHECKING:
    from holdfast.results.closed import Closure, Doubt

_OPERATORS_REVERSAL: Final = wire.build_error_result("Reversed")
_OWN_RESULT_PREFIXES: Final = (
    '{"$holdfast":"',
    f'{wire.ERROR_RESULT_PREFIX}"Declined",',
    f'{wire.ERROR_RESULT_PREFIX}"Reversed",',
)
_USUAL_PAID_RESULT: Final = re.compile(r'\{"\$holdfast":"([-.:\w]{1,255})"\}', re.ASCII)
_OWN_ERRORS: Final = ("FindReturnedUnknown", "ProcessingTooLong")

_RETRY: Final = "Redeliver its message or run `holdfast reconcile`"
_CHECK: Final = "check the payment at the provider, and resolve the key"
_WITHOUT_FIND: Final = f"If the handler has no `find`, {_CHECK}."
_BOOK: Final = f"No booking is known to have committed. {_RETRY}, so that `book` gets the outcome."
_DECISION_IS_BOOKED: Final = "If you give a result, `book` gets that instead."

# For each state: its label, in which `{0}` is the recorded outcome and `{1}` the provider's later answer, and the next step.
_TEXTS: Final = {
    "no_outcome": ("no outcome yet", f"{_RETRY}, which asks the provider. {_WITHOUT_FIND}"),
    "unknown": (
        "outcome unknown",
        f"The handler's `find` cannot tell what became of the request. Wait for the provider's webhook, or {_CHECK} as paid or "
        "declined. If you reopen it, nothing is sent until `find` returns None.",
    ),
    "processing": (
        "processing",
        f"Wait for the provider's webhook, or let `holdfast reconcile` look it up when it is due. {_WITHOUT_FIND}",
    ),
    "processing_too_long": (
        "processing too long",
        f"It has exceeded `processing_max`, so {_CHECK}.",
    ),
    "missing": ("no longer found", f"The provider no longer reports it, so {_CHECK}."),
    "unbooked": ("{0} but not booked", f"{_BOOK} Do not resolve the key."),
    "decided": ("resolved as {0} but not booked", f"{_BOOK} Do not resolve the key again."),
    "paid_twice": (
        "paid twice",
        "The second charge is not booked. Refund it or book it yourself, and then resolve the key as {0}, with the same reference.",
    ),
    "processing_again": (
        "{0} but processing again",
        "Wait for the provider's webhook, or let `holdfast reconcile` look it up when it is due.",
    ),
    "reported": (
        "{0} but reported as {1}",
        "That report may be outdated. Let `holdfast reconcile` look the payment up again when it is due.",
    ),
    "confirmed": (
        "{0} but confirmed as {1}",
        "The later outcome is not passed to `book`. Book it yourself, and then resolve the key as {1}.",
    ),
    "reopened": (
        "{0} and being checked again",
        "A `settle` call is asking the provider for news. If that call has died, `holdfast reconcile` closes the key.",
    ),
    "unconfirmed": (
        "result not confirmed",
        "A `once` handler or an operator has finished it, but the provider did not confirm it as paid, so it may not be booked. "
        "Check the payment at the provider and in your books, and resolve the key.",
    ),
    "finished": ("{0}", "Nothing has to be done."),
    "unreadable": (
        "unreadable record",
        "The record is damaged, or from a later release. Upgrade Holdfast. If that does not help, check the payment at the "
        "provider, correct your books, and resolve the key.",
    ),
}
_STATES_BY_ERROR: Final = {"ProcessingTooLong": "processing_too_long", "NotFound": "missing"}
_AUTOMATIC: Final = ("unbooked", "decided", "processing_again", "reported", "reopened", "finished")
"""The states with a recorded outcome in which no person has to act."""


def describe_payment(closed: Closure | ClosedKeyView) -> PaymentView | None:
    """Describe the payment of a closed key, or return None if nothing shows that the key is a payment's."""
    if closed.result is not None:
        return describe_result(closed.result)
    if (doubt := closed.doubt) is None or doubt is UNSET:
        return None
    error = (doubt.later_error if doubt.later_attempts else doubt.error) or ""
    if not isinstance(doubt.note, str):
        return _describe_undecided(doubt, error)
    try:
        progress = decode_note(doubt.note)
        if progress.awaits_person:
            return PaymentView("unconfirmed", *_TEXTS["unconfirmed"], booked="unknown")
        return _describe_outcome(_classify(progress, error), progress)
    except ValueError, TypeError, RecursionError:  # any client may have written the note
        loss = f"Resolving discards the record with any outcome in it. {_DECISION_IS_BOOKED}"
        return PaymentView("unreadable", *_TEXTS["unreadable"], booked="unknown", loss=loss)


def describe_result(result: str) -> PaymentView | None:
    """Describe a finished payment by its stored result, or return None if `once` or an operator may have stored that."""
    if not result.startswith(_OWN_RESULT_PREFIXES):
        return None
    if found := _USUAL_PAID_RESULT.fullmatch(result):  # nearly every row of a long list
        return replace(_FINISHED_PAID, reference=found[1])
    try:
        progress = decode_note(result)
        is_payment = progress.foreign_result in (None, _OPERATORS_REVERSAL)
        return _describe_outcome("finished", progress) if is_payment else None
    except ValueError, TypeError:
        return None


def name_decision(result: str | None) -> str:
    """Return what an operator has decided by resolving a key with `result`: not done, done, declined or reversed."""
    if result is None:
        return "not done"
    return {None: "done", "Reversed": "reversed"}.get(wire.read_error_name(result), "declined")


def add_payment(view: ClosedKeyView) -> ClosedKeyView:
    """Return the response form of a closed key with the description of its payment, if it has one."""
    payment = describe_payment(view)
    return view if payment is None else replace(view, payment=payment)


def summarize_payment(payment: PaymentView) -> str:
    """Return a payment's label with its references and its reason, as in `paid twice: ch_1, ch_2`."""
    details = filter(None, (payment.reference, payment.second_reference, payment.reason))
    return ": ".join(filter(None, (payment.label, ", ".join(details))))


def _describe_undecided(doubt: Doubt | wire.DoubtView, error: str) -> PaymentView | None:
    if not (doubt.has_empty_note or error in _OWN_ERRORS):
        return None
    due = doubt.check_after_ms if isinstance(doubt, wire.DoubtView) else doubt.check_after
    state = "no_outcome" if due is None else _STATES_BY_ERROR.get(error, "processing")
    state = "unknown" if error == "FindReturnedUnknown" else state
    # A payment that `once` has attempted is finished by a `resolve`.
    loss = "`book` may not get your decision, so check your books afterwards."
    return PaymentView(state, *_TEXTS[state], "no", loss=None if doubt.has_empty_note else loss)


def _classify(progress: Progress, error: str) -> str:
    seen = progress.contradiction
    if progress.second_reference is not None:
        return "paid_twice"
    if seen is None:
        if progress.is_from_operator:
            return "decided"
        return "unbooked" if progress.unbooked else "reopened"
    if seen.is_confirmed:
        return "confirmed"
    return _STATES_BY_ERROR.get(error, "processing_again" if seen.reported is None else "reported")


def _describe_outcome(state: str, progress: Progress) -> PaymentView:
    outcome = cast("Decision", progress.outcome)
    reported = progress.contradiction and progress.contradiction.reported
    names = [type(each).__name__.lower() for each in (outcome, reported)]
    label, next_step = (each.format(*names) for each in _TEXTS[state])
    booked = "partly" if state in ("paid_twice", "confirmed") else "yes"
    if state in _STATES_BY_ERROR.values():
        label = f"{names[0]} but {label}"
        next_step += " Correct your books first."
    if progress.unbooked:
        booked = "no"
        if state not in ("unbooked", "decided"):
            next_step = f"{_BOOK} {next_step}"
    elif progress.foreign_result is not None and booked == "yes":
        booked = "unknown"
    paid = next((each.reference for each in (outcome, reported) if isinstance(each, Paid)), None)
    reference, second_reference = (
        None if each is None else Paid(each).reference  # which refuses what is not a reference
        for each in (paid or progress.reversed_reference, progress.second_reference)
    )
    reason = None if isinstance(outcome, Paid) else outcome.reason
    if reason is not None and reason.lower() == names[0]:
        reason = None
    details = (names[0], reference, second_reference, reason)
    loss = _describe_loss(state, progress)
    return PaymentView(state, label, next_step, booked, *details, loss, state in _AUTOMATIC)


def _describe_loss(state: str, progress: Progress) -> str:
    """Say what a `resolve` discards. Only the first result for an unfinished payment goes to `book`."""
    lost = "the recorded outcome" + " and its outstanding booking" * bool(progress.unbooked)
    if state in ("finished", "decided"):
        return f"Resolving discards {lost}, and does not run `book`."
    return f"Resolving discards {lost}. {_DECISION_IS_BOOKED}"


_FINISHED_PAID: Final = _describe_outcome("finished", Progress(Paid("any")))
