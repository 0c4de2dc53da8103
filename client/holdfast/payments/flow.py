"""The I/O-free logic of the three operations on a payment: calling its handler, `settle` and `reconcile`.

Each operation locks the key, asks the provider with `find`, records the outcome, calls `book`, and stores the result.
The operations differ in whether they may send the payment.

A first call costs three commits in the store. It costs four with `resend_for=0`, after a wait for its keys, during a verification
period, or after `find` has returned `UNKNOWN` for a new key. An outcome that is recorded but not booked is booked even if `find`
fails; `settle` then raises that error. A contradicted payment returns its recorded outcome, or `Processing` if that follows
`Declined` or `Reversed`.

An unfinished payment is listed as `pending` while it is processing or contradicted and its lookup is not due, and otherwise as
`in_doubt`. If it needs a person, a call returns its recorded outcome or `Processing`, and raises `InDoubt` if it has neither.

Keys, digests and idempotency keys are shared with a `once` handler of the same template and parameters. Its pending key counts as
processing. For its key in doubt, `resend_for` counts from the end of the first attempt, and the key becomes a payment's when this
flow sends a request. If `find` reports its done key as `Reversed`, that is booked, and `settle` books a `Paid` that follows its
final error. That handler in turn reads `Paid` as the reference, and raises `InDoubt` for an unfinished payment. For `Declined` and
`Reversed`, it raises the class of that name in `final`, or else `ResultNotReadable`.

Invariants:
* A payment is sent only after the attempt is durably recorded and `find` has found nothing. It is never sent for a pending key,
  and recording any outcome makes the key pending.
* If `find` returns `UNKNOWN`, only a recorded request is repeated, because only its age is known. The payment is never declined.
* An outcome is recorded before `book` gets it, and the key is done only after `book` has committed.
* `find`, the handler and each call of `book` get copies of the arguments, so that a retry and the reconciler see the same values.
* Until a payment has a note, an attempt is released as failed only if it has sent the request. Later attempts read that as proof.
"""

from __future__ import annotations

import contextlib
import inspect
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, Protocol

from holdfast.errors import (
    AlreadyDone,
    HoldfastError,
    InDoubt,
    PayloadMismatch,
    Pending,
)
from holdfast.locks.acquiring.flows import Call, Complete, Mark
from holdfast.once import commits
from holdfast.once.answers import LAZY_WORK, NOT_DONE, find_unfinished_work
from holdfast.once.flow import OnceCall, OnceDefinition
from holdfast.once.provider_errors import find_swallowed_undecided_error
from holdfast.once.restoring import UNTRUSTED_NOT_FOUND
from holdfast.once.stuck_log import NEEDS_A_PERSON, StuckLog
from holdfast.payments.outcomes import (
    UNKNOWN,
    Declined,
    Outcome,
    Paid,
    Processing,
    Reversed,
    Unknown,
    take_handled_error,
)
from holdfast.payments.progress import (
    CONFIRM_AFTER_MS,
    Contradiction,
    Progress,
    decode_confirmed_result,
    decode_note,
)
from holdfast.runtime.durations import to_seconds
from holdfast.runtime.logs import log
from holdfast.wire import MS_PER_SECOND, NOTE_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from holdfast.locks.acquiring.flows import Flow
    from holdfast.locks.options import AttemptOptions
    from holdfast.once.flow import ResultSource
    from holdfast.payments.arguments import ArgumentSnapshot
    from holdfast.payments.progress import Decision
    from holdfast.results.reconciliation import KeyOutcome


LATE_REQUEST_SECONDS: Final = 3600.0
"""The time after which a request that has not reached the provider is assumed never to arrive."""

NOT_FOUND: Final = Declined("not_found")

type _Finding = Outcome | Unknown | Exception | None
"""What `find` has returned or raised."""

_RESOLVE: Final = "check it at the provider, and decide with `holdfast resolve`"
_UNRECORDED_REQUEST: Final = (
    "find returned UNKNOWN, but Holdfast has no record of a request, so it cannot tell whether one is safe, and has sent nothing. "
    "Let the handler commit a row before its request, keep the provider's ids and verified events in that row, and let find "
    "return None while there is no row. If there is a row, Holdfast's record is lost: wait for the provider's event, or check "
    "the payment at the provider and correct the row"
)


class PaymentDefinition(OnceDefinition, Protocol):
    """The members of `PaymentFunction` that `PaymentCall` uses."""

    begins_with_lookup: bool
    resend_for: float
    processing_max: float
    stuck_log: StuckLog

    def take_snapshot(self, call: Call, arguments: Mapping[str, Any]) -> ArgumentSnapshot:
        """Return a snapshot of the handler's `call`, whose arguments are also given by name in `arguments`."""

    def build_book_call(
        self, args: tuple[Any, ...], kwargs: dict[str, Any], outcome: Decision
    ) -> Call:
        """Build a `Call` that invokes the user's `book` callback with the payment handler's arguments and `outcome`."""


class PaymentCall(OnceCall):
    """One call of a payment handler."""

    __slots__ = ("_booking", "_open_report", "_snapshot")

    function: PaymentDefinition
    options: AttemptOptions
    has_run_body: bool

    _open_report: tuple[KeyOutcome, str]
    """Why the key stays open, if the flow ends without an exception and without finishing it."""
    _snapshot: ArgumentSnapshot
    """The arguments, from the start of the flow on, because the caller may change its objects while the call waits."""
    _booking: Outcome | None
    """The payment's outcome, from the time when this call begins to book it."""

    def attempt(self, report: Callable[[ResultSource], object]) -> Flow:
        """Return the payment's stored outcome, or else get the outcome from `find` or by sending the payment."""
        # A crash in the lookup of a key that is no lookup yet leaves a doubt. That saves a commit, and a resend heals it.
        if self.options.lookup != self.function.begins_with_lookup:
            self.options = replace(self.options, lookup=self.function.begins_with_lookup)
        self._open_report = ("changed", "its record has changed during this call; repeat the call")
        outcome = yield from self._run(report, may_send=True)
        if outcome is None:
            error = InDoubt(f"{self.keys[0]!r} is in doubt: {self._open_report[1]}", keys=self.keys)
            self._note_if_unrecorded(error)
            raise error
        return outcome

    def settle(self, report: Callable[[ResultSource], object]) -> Flow:
        """Ask the provider about the payment, even if a result is stored. Return the outcome or `NOT_DONE`. Never charge."""
        if not self.function.can_find:
            raise TypeError(
                f"{self.function.name} has find=None, so settle cannot ask the provider; write a find, "
                "which may read the provider's events from your database"
            )
        self.options = replace(self.options, lookup=True, reopen=True)
        outcome = yield from self._run(report, may_send=False)
        return NOT_DONE if outcome is None else outcome

    def reconcile(self, *, has_all_arguments: bool) -> Flow:
        """Try to finish a payment whose key is already locked. Return the `KeyOutcome` and the detail text for the key's report."""
        self._open_report = ("settled", "")
        self.hold.outcome = "no_effect"  # if the arguments are refused
        self._snapshot = self.function.take_snapshot(self._body, self.arguments)
        outcome = yield from self._continue(may_send=True, has_all_arguments=has_all_arguments)
        if outcome is None or self._open_report[0] != "settled":
            return self._open_report
        return "settled" if isinstance(outcome, Paid) else "declined", repr(outcome)

    def _run(self, report: Callable[[ResultSource], object], *, may_send: bool) -> Flow:
        self._snapshot = self.function.take_snapshot(self._body, self.arguments)
        if (text := commits.find_uncommitted_result(self)) is None:
            text = yield from self._take_key_unless_done()
            if text is not None and (outcome := decode_confirmed_result(text)) is not None:
                report("already_done")
                return outcome
            if text is not None:
                self.options, may_send = replace(self.options, lookup=True, reopen=True), False
                text = yield from self._take_key_unless_done()
        elif not may_send:
            yield from self._confirm_uncommitted(decode_note(text))
        if text is not None:
            report("already_done")
            return self._read_outcome(text)
        outcome = None
        try:
            outcome = yield from self._continue(may_send=may_send)
        except Exception as error:
            self._note_if_unrecorded(error)
            raise
        finally:
            report(
                "executed" if self.has_run_body else "not_done" if outcome is None else "recovered"
            )
        return outcome

    def _take_key_unless_done(self) -> Flow:
        """Acquire the call's keys and return None, or return the stored result if the payment's key is done."""
        try:
            yield from self.take_key()
        except AlreadyDone as done:
            if done.closed.key == self.keys[0]:
                return done.result
            self._add_note(done, "may")
            raise
        except HoldfastError as error:
            if not isinstance(error, PayloadMismatch):
                self._add_note(error, "may")
            raise
        return None

    def _read_outcome(self, result: str) -> Decision:
        if (outcome := decode_confirmed_result(result)) is None:
            raise InDoubt(
                f"{self.keys[0]!r} has a result of `once` that waits for this transaction; end it, and repeat the call",
                keys=self.keys,
            )
        return outcome

    def _note_if_unrecorded(self, error: Exception) -> None:
        """Add a note to `error` if this call has taken a new key, and has neither sent the payment nor recorded an outcome."""
        hold = self.hold
        if hold.response.attempt.recovering is None and hold.outcome == "no_effect":
            is_from_store = isinstance(error, HoldfastError) and not isinstance(error, InDoubt)
            self._add_note(error, "may" if is_from_store or hold.find_loss() else "will")

    def _add_note(self, error: Exception, verb: str) -> None:
        note = (
            f"reconcile {verb} not see the payment {self.keys[0]!r}, so this call must be repeated"
        )
        if note not in getattr(error, "__notes__", ()):
            with contextlib.suppress(AttributeError, TypeError):  # a frozen exception takes no note
                error.add_note(note)

    def log_failed_booking(self, error: Exception) -> None:
        """Log that `book` or its commit has raised `error`, if money has moved."""
        if isinstance(outcome := getattr(self, "_booking", None), Paid | Reversed):
            problem = f"is {type(outcome).__name__.lower()}, but cannot be booked"
            detail = f"{type(error).__name__}: {error}"
            self.function.stuck_log.report(self.keys[0], problem, detail, error)

    def _confirm_uncommitted(self, progress: Progress) -> Flow:
        """Ask the provider again about a payment booked in a still open transaction. Raise `InDoubt` if the outcome differs."""
        kept = yield from commits.enter_kept_attempt(self)
        found = yield from self._find()
        if not isinstance(found, Outcome):
            return
        advanced = progress.advance(found, has_whole_history=True)
        is_lagging = isinstance(progress.outcome, Paid) and isinstance(found, Processing)
        if advanced != progress and not is_lagging:
            kept.text = None
            raise InDoubt(
                f"{self.keys[0]!r} has become {found!r} since this transaction booked {progress.outcome!r}; "
                "end the transaction, and call settle again",
                keys=self.keys,
            )

    def _continue(self, *, may_send: bool, has_all_arguments: bool = True) -> Flow:
        """Process the payment while its key is locked, and return its outcome, or None if the outcome is still unknown."""
        return commits.keep_keys_after_writes(self, self._advance(may_send, has_all_arguments))

    def _advance(self, may_send: bool, has_all_arguments: bool) -> Flow:
        hold = self.hold
        hold.outcome = "no_effect"  # however the hold ends before a request or an outcome
        progress = self._read_progress()
        if progress.is_unconfirmed:
            return (yield from self._confirm_foreign_result(progress))
        try:
            found = yield from self._find()
        except Exception as error:
            if progress.outcome is None or hold.find_loss() is not None:
                raise
            outcome = yield from self._finish(progress, error)
            if not may_send:  # the provider must repeat its event
                raise
            log.warning(
                "%r is %r, but its lookup has failed", self.keys[0], outcome, exc_info=error
            )
            return outcome
        is_pending = hold.response.attempt.doubt_check_after_ms is not None
        if not (is_pending or isinstance(found, Outcome)):
            found = yield from self._handle_unfound(found is UNKNOWN, may_send, has_all_arguments)
            if found is None:
                return None
        if isinstance(found, Outcome):
            progress = yield from self._record(progress, found)
        if progress.outcome is not None:
            return (yield from self._finish(progress, found))
        return (yield from self._keep_processing(found))

    def _confirm_foreign_result(self, progress: Progress) -> Flow:
        """Ask `find` what became of a payment whose key `once` or an operator has finished. Nothing is ever sent."""
        found = (yield from self._find()) if self.function.can_find else None
        if isinstance(found, Reversed):
            progress = yield from self._record(progress, found)
            return (yield from self._finish(progress, found))
        if isinstance(found, Paid) and not progress.awaits_person:
            # Whoever finished the key has booked the payment in their own way.
            return (yield from self._finish(Progress(found), found))
        if not progress.awaits_person:
            yield Mark("pending", 0, replace(progress, awaits_person=True).encode_note())
        answer = f"find reports {found!r}" if self.function.can_find else "there is no find"
        detail = (
            "`once` or an operator has finished it with a result that the provider did not confirm as paid, so it may not be "
            f"booked ({answer}); {_RESOLVE}"
        )
        return self._leave_open("review", detail, "ResultNotConfirmed")

    # -- the provider

    def _find(self) -> Flow:
        function = self.function
        if not function.can_find:
            self._warn_if_unverified()
            return None
        body = self._snapshot.copy_call()
        found = yield from self._call_user(function.build_recover_call(body.args, body.kwargs))
        # A slow lookup may have outlived the lease, and another worker may have sent the payment since.
        self.hold.raise_if_lost()
        if found is not None and found is not UNKNOWN:
            otherwise = (
                "None if the payment has not been made, or holdfast.UNKNOWN if it cannot tell"
            )
            self._require_outcome(found, "find", otherwise)
        return found

    def _handle_unfound(self, is_unknown: bool, may_send: bool, has_all_arguments: bool) -> Flow:
        """Handle a payment that `find` did not find: send it, or decline it as `not_found`. Return None if neither is safe."""
        function, attempt = self.function, self.hold.response.attempt
        if attempt.recovering is None and is_unknown and may_send:
            # Otherwise a crash in the `find` of a redelivery would leave a doubt, which looks like a recent request.
            function.begins_with_lookup = True
            return self._leave_open("review", _UNRECORDED_REQUEST, "FindReturnedUnknown")
        if attempt.recovering is None:
            return (yield from self._send()) if may_send else self._leave_unused()
        if not function.can_find:
            return self._leave_open("review", f"{function.name} has find=None; {_RESOLVE}")
        age = self._measure_first_age()
        may_resend = age is not None and age < function.resend_for
        if is_unknown and not may_resend:
            detail = "find cannot tell what became of its request, and resend_for forbids another; "
            detail += f"wait for the provider's event, or {_RESOLVE}"
            return self._leave_open("review", detail, "FindReturnedUnknown")
        if not has_all_arguments:
            return self._leave_open("no_arguments", UNTRUSTED_NOT_FOUND)
        if may_resend:
            return (yield from self._send()) if may_send else self._leave_unused()
        # This age is from the grant, so it precedes the lookup.
        left = LATE_REQUEST_SECONDS - (attempt.doubt_age_ms or 0) / MS_PER_SECOND
        if left <= 0:
            return NOT_FOUND
        detail = (
            "the provider does not know the payment, and resend_for forbids another request; "
            f"if none arrives in the next {left:.0f} s, a later call or reconcile declines it"
        )
        return self._leave_open("not_done", detail)

    def _send(self) -> Flow:
        hold, attempt = self.hold, self.hold.response.attempt
        body = self._snapshot.copy_call()
        is_verifying = self.options.verify and attempt.verification
        if self.options.lookup or attempt.unconfirmed or attempt.recovering or is_verifying:
            yield Mark("body")
        hold.raise_if_lost()
        hold.outcome, self.has_run_body = None, True
        try:
            outcome = yield from self._call_user(body)
        except Exception as error:
            if self.function.classify_error(error)[0] == "no_effect":
                hold.outcome = "no_effect"
            raise
        self._require_outcome(outcome, self.function.name, "and raise if the outcome is unknown")
        return outcome

    def _call_user(self, call: Call) -> Flow:
        try:
            return (yield from commits.call_and_note_writes(self, call))
        except Exception as error:
            self._note_user_error(error, type(error))
            raise

    def _require_outcome(self, value: object, source: str, otherwise: str) -> None:
        if not isinstance(value, Outcome):
            is_plain = value is None or isinstance(value, bool | type | Unknown)
            shown = repr(value) if is_plain else f"a {type(value).__name__}"
            raise TypeError(
                f"{source} returned {shown}, so {self.keys[0]!r} has no outcome; "
                f"return holdfast.Paid(...), Declined(...), Processing() or Reversed(), {otherwise}"
            )
        handled = take_handled_error(value)
        if handled is not None and (cause := find_swallowed_undecided_error(handled)) is not None:
            self._note_user_error(handled, type(handled))
            handled.add_note(
                f"{source} returned {value!r} while it handled {type(cause).__name__}, after which money may have moved, "
                f"so {self.keys[0]!r} has no outcome; catch only the provider's definite refusal, and re-raise other errors"
            )
            raise handled

    def _measure_first_age(self) -> float | None:
        """Return the seconds since the payment's first attempt began, or None if the store has not recorded that time."""
        attempt = self.hold.response.attempt
        age_ms = 0 if attempt.recovering is None else attempt.doubt_first_age_ms
        if age_ms is None:
            return None
        return age_ms / MS_PER_SECOND + self.hold.measure_seconds_since_request()

    # -- the record and the books

    def _read_progress(self) -> Progress:
        try:
            return decode_note(self.hold.response.attempt.doubt_note)
        except ValueError as error:
            raise self._ask_for_person(
                f"the recorded outcome of {self.keys[0]!r} cannot be read ({error}); upgrade this client, or {_RESOLVE}"
            ) from error

    def _has_whole_history(self) -> bool:
        """Return whether the record can show all that `book` has got, which needs a send before its first outcome.

        An attempt that has crashed proves no send, because it may have died in `find`.
        """
        response = self.hold.response
        attempt, previous = response.attempt, response.previous_by_key[self.keys[0]]
        if attempt.recovering is None:
            return self.has_run_body
        if attempt.doubt_note is None or attempt.verification is not None:
            return False
        was_sent = previous is not None and previous.failed and previous.token == attempt.recovering
        return bool(attempt.doubt_note) or self.has_run_body or was_sent

    def _record(self, progress: Progress, found: Outcome) -> Flow:
        """Apply the provider's outcome to `progress`, store the new state if it differs, and return the new state."""
        age_ms = self.hold.response.attempt.doubt_age_ms or 0
        advanced = progress.advance(
            found, has_whole_history=self._has_whole_history(), age_ms=age_ms
        )
        if advanced == progress:
            return progress
        if len((note := advanced.encode_note()).encode()) > NOTE_BYTES_MAX:
            raise self._ask_for_person(
                f"find reports {found!r} for {self.keys[0]!r}, whose stored result is too long to record that; {_RESOLVE}"
            )
        yield Mark("pending", 0, note)
        if isinstance(advanced.outcome, Paid) and isinstance(found, Declined):
            log.warning(
                "%r stays %r, although find reports %r; if the money has come back, let find return Reversed",
                self.keys[0],
                progress.outcome,
                found,
            )
        return advanced

    def _finish(self, progress: Progress, found: _Finding) -> Flow:
        """Book the unbooked outcomes, store the key's result unless the key must stay open, and return the caller's outcome."""
        try:
            yield from self._book(progress)
        except Exception as error:
            self.log_failed_booking(error)
            raise
        self.hold.raise_if_lost()
        if progress.second_reference is not None or progress.contradiction is not None:
            return (yield from self._keep_decided_open(progress, found))
        if progress.unbooked:
            yield from commits.complete_now_or_after_commit(self, progress.encode_result())
        else:  # a reopened key without news, for which the caller's transaction has nothing to commit
            yield Complete(progress.encode_result(), self.function.retain_ms)
        return progress.outcome

    def _book(self, progress: Progress) -> Flow:
        function = self.function
        if progress.unbooked:
            self.hold.outcome, self._booking = None, progress.outcome
        for each in progress.unbooked:
            watch = function.transaction.create_watch(self.arguments)
            with contextlib.nullcontext() if watch is None else watch.watch():
                yield from self._call_book(each)
            named = self.selection.owners if self.selection else ()
            if watch is not None and (change := watch.describe_abandoned_change(named)):
                raise TypeError(
                    f"book has left uncommitted changes in a SQLAlchemy session or connection that {function.name} does not know, "
                    f"so {self.keys[0]!r} stays open; commit them in book, or make them in a session that you pass to payment as "
                    f"transaction=. What counts as a change is {change}"
                )

    def _call_book(self, outcome: Decision) -> Flow:
        """Call `book`, and raise `TypeError` if it has only returned its work."""
        body = self._snapshot.copy_call()
        call = self.function.build_book_call(body.args, body.kwargs, outcome)
        returned = yield from self._call_user(call)
        work = find_unfinished_work(returned, LAZY_WORK)
        if work is None and inspect.isawaitable(returned):
            # An ORM's query runs only when it is awaited. Its saved row may be awaitable too, and that does nothing.
            if self.function.transaction.is_async:
                yield from self._call_user(Call(lambda: returned, (), {}))
            else:
                work = returned
        if work is not None:
            raise TypeError(
                f"book returned a {type(work).__name__}, whose work may fail or never run, so {self.keys[0]!r} stays open; "
                "let book wait until the outcome is committed, and return nothing"
            )

    # -- keys that stay open

    def _keep_decided_open(self, progress: Progress, found: _Finding) -> Flow:
        """Leave the key of a payment that was paid twice or is contradicted open, and return the caller's outcome."""
        if progress.unbooked and not commits.awaits_commit(self):
            yield Mark("pending", 0, replace(progress, unbooked=()).encode_note())
        seen = progress.contradiction or Contradiction()
        processing = found if isinstance(found, Processing) else Processing()
        if progress.second_reference is not None:
            detail = f"it is {progress.outcome!r}, but the provider also reports {progress.second_reference!r} as paid; "
            detail += "refund or book that charge, and close the key with `holdfast resolve`"
            self._leave_open("review", detail, "SecondPayment")
        elif isinstance(found, Exception):
            self._leave_open("failed", f"{type(found).__name__}: {found}", type(found).__name__)
        elif seen.reported is None:
            processing = yield from self._keep_processing(found)
        else:
            yield from self._await_confirmation(progress, seen)
        # A caller that took the payment for failed might try a second card.
        is_undecided = seen.is_processing and not isinstance(progress.outcome, Paid)
        return processing if is_undecided else progress.outcome

    def _await_confirmation(self, progress: Progress, seen: Contradiction) -> Flow:
        """Schedule a second lookup of an answer that contradicts the record. If that has confirmed it, ask for an operator."""
        detail = (
            f"it is {progress.outcome!r}, but the provider has reported {seen.reported!r} since"
        )
        age_ms = self.hold.response.attempt.doubt_age_ms or 0
        left_ms = CONFIRM_AFTER_MS - max(0, age_ms - seen.reported_at_ms)
        if seen.is_confirmed:
            detail += ", and has confirmed that; book it yourself, and then close the key with `holdfast resolve`"
            self._leave_open("review", detail, "Contradicted")
        elif left_ms > 0:
            yield Mark("pending", left_ms)
            detail += f"; due in {left_ms / MS_PER_SECOND:.0f} s"
            self._leave_open("pending", detail, Pending.__name__)
        else:
            self._leave_open(
                "missing", f"{detail}, and now reports neither; {_RESOLVE}", "NotFound"
            )

    def _keep_processing(self, found: Outcome | Unknown | None) -> Flow:
        """Schedule the next provider check of a `Processing` payment, unless `found` is None or `processing_max` has passed."""
        function = self.function
        due_ms = self.hold.response.attempt.doubt_check_after_ms
        age = self._measure_first_age()
        if age is None:
            age = (self.hold.response.attempt.doubt_age_ms or 0) / MS_PER_SECOND
        left = function.processing_max - age
        if found is None:
            if function.can_find:
                detail = f"it was processing, but find no longer finds it; {_RESOLVE}"
                self._leave_open("missing", detail, "NotFound")
            else:
                self._leave_open("review", f"{function.name} has find=None; {_RESOLVE}")
            return Processing((due_ms or 0) / MS_PER_SECOND)
        if not isinstance(found, Processing):  # `UNKNOWN` is no news
            found = Processing(due_ms / MS_PER_SECOND) if due_ms else Processing()
        if left > 0:
            seconds = min(to_seconds(found.check_after), left)
            yield Mark("pending", round(seconds * MS_PER_SECOND))
            self._leave_open("pending", f"due in {seconds:.0f} s", Pending.__name__)
            return found
        if due_ms != 0:  # a further mark would restart the time for which it is overdue
            yield Mark("pending", 0)
        detail = f"it has been processing for {age / 86_400:.1f} days, which exceeds processing_max; {_RESOLVE}"
        self._leave_open("review", detail, "ProcessingTooLong")
        return found

    def _leave_open(self, outcome: KeyOutcome, detail: str, error_name: str | None = None) -> None:
        self._open_report = (outcome, detail)
        self.hold.error_name = error_name
        self.hold.outcome = "failed" if self.has_run_body else "no_effect"
        # Until its check is due, a processing payment that is not found may only be ahead of the provider's lookup.
        is_early = (
            error_name in (None, "NotFound") and self.hold.response.attempt.doubt_check_after_ms
        )
        if outcome in ("review", "missing") and not is_early:
            problem = (
                "may have been paid twice" if error_name == "SecondPayment" else NEEDS_A_PERSON
            )
            self.function.stuck_log.report(self.keys[0], problem, detail)

    def _ask_for_person(self, message: str) -> InDoubt:
        """Log that this payment needs a person, and return the error for the caller."""
        self.function.stuck_log.report(self.keys[0], NEEDS_A_PERSON, message)
        return InDoubt(message, keys=self.keys)

    def _leave_unused(self) -> None:
        self.hold.outcome = "unused"
