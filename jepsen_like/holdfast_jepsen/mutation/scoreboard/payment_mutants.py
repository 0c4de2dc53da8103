"""Deliberate bugs (mutants) in `payment` and in the lock table's records of payments.

The audit of the provider's books must detect each, without help from the reference model of the lock table.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from holdfast.locks.acquiring.flows import Complete
from holdfast.once.flow import OnceCall
from holdfast.payments import flow as payment_flow
from holdfast.payments.flow import PaymentCall
from holdfast.payments.outcomes import Paid, Reversed
from holdfast.payments.progress import Progress
from holdfast.table import table
from holdfast.table.once import attempts
from holdfast_jepsen.mutation.scoreboard.mutant import Edit, Mutant
from holdfast_jepsen.sim.reach.payments import CHANGING_PAYMENTS
from holdfast_jepsen.workload.once import PAYMENT
from holdfast_jepsen.workload.once.handlers import HandlerError

if TYPE_CHECKING:
    from holdfast.locks.acquiring.flows import Flow
    from holdfast.payments.outcomes import Outcome
    from holdfast.payments.progress import Decision


_advance = Progress.advance
_book = PaymentCall._book
_contradict = Progress._contradict
_find = PaymentCall._find
_finish = PaymentCall._finish
_handle_unfound = PaymentCall._handle_unfound
_has_whole_history = PaymentCall._has_whole_history
_take_key = OnceCall.take_key


def _find_only_after_attempt(call: PaymentCall) -> Flow:
    is_first_send = call.hold.response.attempt.recovering is None and not call.options.lookup
    return None if is_first_send else (yield from _find(call))


def _complete_and_then_book(call: PaymentCall, progress: Progress, _: object) -> Flow:
    yield Complete(progress.encode_result(), call.function.retain_ms)
    for each in progress.unbooked:
        yield call.function.build_book_call(call._body.args, call._body.kwargs, each)
    return progress.outcome


def _book_despite_failure(call: PaymentCall, progress: Progress) -> Flow:
    with contextlib.suppress(HandlerError):
        yield from _book(call, progress)


def _take_key_unless_done(call: OnceCall) -> Flow:
    if isinstance(call, PaymentCall):
        call.options = replace(call.options, reopen=False)
    return _take_key(call)


def _always_allow_sending(call: PaymentCall, is_unknown: bool, _: bool, *args: Any) -> Flow:
    return _handle_unfound(call, is_unknown, True, *args)


def _take_unknown_for_none(call: PaymentCall, _: bool, *args: Any) -> Flow:
    return _handle_unfound(call, False, *args)


def _drop_contradiction(progress: Progress, found: Outcome, **known: Any) -> Progress:
    return replace(_advance(progress, found, **known), contradiction=None)


def _confirm_at_once(progress: Progress, found: Decision, *args: Any) -> Progress:
    if progress.was_never_paid:
        return progress._replace_outcome(found)
    return _contradict(progress, found, *args)


def _close_if_unfound(call: PaymentCall, progress: Progress, found: Any) -> Flow:
    return _finish(
        call, replace(progress, contradiction=None) if found is None else progress, found
    )


def _follow_every_change(progress: Progress, found: Decision, *_: object) -> Progress:
    return Progress(found, (*progress.unbooked, found))


def _advance_without_history(progress: Progress, found: Outcome, **known: Any) -> Progress:
    return _advance(progress, found, **known | {"has_whole_history": False})


def _trust_every_record(call: PaymentCall) -> bool:
    return _has_whole_history(call) or call.hold.response.attempt.verification is None


def _forget_unfinished_booking(progress: Progress, found: Outcome, **known: Any) -> Progress:
    is_paid_unbooked = isinstance(progress.outcome, Paid) and progress.unbooked
    is_forgotten = is_paid_unbooked and isinstance(found, Reversed)
    return _advance(Progress() if is_forgotten else progress, found, **known)


_mutant = partial(Mutant, weakens="payment", scenario=CHANGING_PAYMENTS)
PAYMENT_MUTANTS: Final = (
    _mutant("first-send-unchecked", "the first request is sent without a lookup",
            (PaymentCall, "_find", _find_only_after_attempt)),
    _mutant("resends-for-ever", "resend_for counts from the last send",
            (attempts, "measure_first_age", lambda state, details: state.cluster_time_ms - details.body_ended_ms)),
    _mutant("not-found-early", "an unfound payment is declined without the wait for a late request",
            (PaymentCall, "_handle_unfound", Edit("left <= 0", "True"))),
    _mutant("timeout-declines", "a decline that the handler makes of a timeout is recorded",
            (payment_flow, "take_handled_error", lambda _: None)),
    _mutant("book-before-record", "an outcome is not recorded before book runs",
            (PaymentCall, "_record", Edit('yield Mark("pending", 0, note)', "yield from ()"))),
    _mutant("processing-unrecorded", "Processing leaves an ordinary doubt",
            (PaymentCall, "_keep_processing", Edit('yield Mark("pending", round(seconds * MS_PER_SECOND))', "pass"))),
    _mutant("done-before-book", "the key is done before book runs",
            (PaymentCall, "_finish", _complete_and_then_book)),
    _mutant("failed-book-ignored", "the key is done although book has failed",
            (PaymentCall, "_book", _book_despite_failure)),
    _mutant("outcome-goes-back", "a lagging lookup replaces a later outcome",
            (Progress, "_contradict", _follow_every_change)),
    _mutant("reverses-unbooked", "the reversal of an unbooked payment is booked as a reversal",
            (Progress, "advance", _advance_without_history)),
    _mutant("declines-booked", "a reversal is booked as a decline although book may have committed the payment",
            (Progress, "advance", _forget_unfinished_booking)),
    _mutant("declines-unsent", "a record that a lookup has begun proves that book never got Paid",
            (PaymentCall, "_has_whole_history", _trust_every_record)),
    _mutant("settle-keeps-finished", "settle does not look at a finished key",
            (OnceCall, "take_key", _take_key_unless_done)),
    _mutant("settle-sends", "settle sends a payment that it does not find",
            (PaymentCall, "_handle_unfound", _always_allow_sending)),
    _mutant("reopened-not-pending", "a key that settle reopens is an ordinary doubt",
            (table, "inherit_closed_key", Edit("now_ms + REOPENED_CHECK_AFTER_MS", "None"))),
    _mutant("unknown-is-none", "UNKNOWN counts as a payment that has not been made",
            (PaymentCall, "_handle_unfound", _take_unknown_for_none)),
    _mutant("unknown-sends", "UNKNOWN allows a request although no attempt is recorded",
            (PaymentCall, "_handle_unfound", Edit("is_unknown and may_send", "False")),
            scenario=None, workload=PAYMENT, older_backup_share=1.0),
    _mutant("contradiction-dropped", "an answer that is behind the recorded outcome leaves no trace",
            (Progress, "advance", _drop_contradiction)),
    _mutant("repaid-at-once", "Paid after Reversed is booked without a confirmation",
            (Progress, "_contradict", _confirm_at_once)),
    _mutant("repaid-twice", "a confirmed Paid after Reversed is booked although book has got Paid before",
            (Progress, "_contradict", Edit("self.was_never_paid and ", ""))),
    _mutant("none-closes-key", "a lookup that finds nothing closes a contradicted key",
            (PaymentCall, "_finish", _close_if_unfound)),
)  # fmt: skip
