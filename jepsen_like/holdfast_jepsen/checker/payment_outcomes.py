"""Checks the rules of `payment` for one order, against what the provider, the ledger and the callers recorded.

These rules always hold:

* An attempt sends a request to the provider only after its own lookup has found nothing, or if the lookup cannot tell and Holdfast
  has recorded an attempt. In that second case, `resend_for` holds even after a loss of records. `settle` sends no request.
* `book` runs under the locks of the order and its customer, and a caller gets an outcome only after it has been booked.
* At the end no key is open, and the key, the ledger and the last booking agree with the provider. Two cases need a person, and
  their key must be in doubt with that reason: no event of a provider without a lookup has arrived, because it got no request; or
  a debit is paid again after `book` has got its reversal.

These rules rest on the record of the order, so they hold until the store may have lost it:

* Nothing is sent after `book` or a caller has got an outcome, or past `resend_for`.
* An order is declined as not found only if a lookup says so, the provider has no trace of it, and no request can still appear.
* `book` gets new outcomes in their order, and no caller gets an earlier outcome than one that was reported before its call.
  But a caller gets `Processing` after a decline or a reversal if a lookup has found the order pending since.
* A caller does not get a decline or a reversal if its own lookup has found the order pending. Nor does it after another caller has
  got `Processing`, unless a lookup has found the failure since.
* `book` gets a payment after its reversal only if it got that reversal as a decline, the provider has really paid it again, and two
  lookups have found that.
* A reversal is booked as `Reversed` if the payment was booked before, or was made on the provider's own page, so that no request
  preceded its outcomes. Otherwise it is booked as a decline, unless a crash or a full history has left the request unproven.

One case is counted as "uncovered" instead of as a violation, because only the record prevents it:

    time 0  `book` gets a payment, and then its reversal
    time 1  the store loses the record, and the provider retries the debit with success
    time 2  the key is finished as paid, and the idempotent `book` takes the payment for a repeat
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.history.payments import (
    DECLINED,
    IN_DOUBT,
    MISMATCH,
    NOT_DONE,
    NOT_FOUND,
    PENDING,
    REVERSED,
    REVERSED_UNBOOKED,
    UNKNOWN,
    Answered,
    Booking,
    Lookup,
    Send,
)

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from holdfast_jepsen.history.payments import Event

UNKNOWN_RANK, PROCESSING_RANK, DECLINED_RANK, PAID_RANK, REVERSED_RANK = range(5)
_RANKS: Final = {
    **dict.fromkeys(("", UNKNOWN, NOT_DONE, IN_DOUBT, MISMATCH), UNKNOWN_RANK),
    PENDING: PROCESSING_RANK,
    **dict.fromkeys((DECLINED, NOT_FOUND), DECLINED_RANK),
    **dict.fromkeys((REVERSED, REVERSED_UNBOOKED), REVERSED_RANK),
}
_FAILURES: Final = (DECLINED, REVERSED)


@dataclass(frozen=True, slots=True)
class Story:
    """The recorded events of one order of the `payment` handler. Times are nanoseconds on the harness's clock."""

    events: Sequence[Event]
    status: str
    """The order's final status at the provider: `DECLINED`, `REVERSED`, a reference, or empty if the order is unknown there."""
    resend_for: float
    """The time in which a request may be repeated. It is infinite if a fault has changed a wall clock."""
    unseen_for: float
    """The time after the start of an attempt in which a search may not yet see its request."""
    is_reversed_in_ledger: bool = False
    is_checkout: bool = False
    """Whether the customer paid on the provider's page, so that Holdfast may first hear of the order at its reversal."""
    records_until: float = math.inf
    """The time from which the store may have lost the record of the order."""
    repaid_at: float = math.inf
    """The time at which a retry of the order's debit succeeded."""
    error: str | None = None
    """The error with which the last lookup has ended, if the key is open."""


def rank(outcome: str) -> int:
    """Return the rank of a payment outcome. An outcome may change only to an outcome of higher rank.

    Text that names no other outcome is the provider's reference for a successful payment.
    """
    return _RANKS.get(outcome, PAID_RANK)


def check(story: Story, closed: str | None, booked: int | None) -> Iterator[str]:
    """Yield a violation message for each rule of `payment` that one order has broken.

    `closed` is the cluster's listing of the order's key, and `booked` is the amount in the ledger.
    """
    yield from check_events(story)
    yield from _check_end(story, closed, booked)


def check_events(story: Story) -> Iterator[str]:
    """Yield a violation message for each broken rule of `payment` that can be checked before the run has ended."""
    recorded = [each for each in story.events if each.at < story.records_until]
    yield from _check_steps(story.events)
    yield from _check_sends(story, recorded)
    yield from _check_processing_again(recorded)
    if (booking := _find_payment_after_reversal(recorded)) is not None:
        yield from _check_confirmation(story, recorded, booking)
        recorded = _treat_reversal_as_decline(recorded)
    yield from _check_bookings(story, recorded)
    yield from _check_answers(recorded)


def is_uncovered_retry(story: Story) -> bool:
    """Return whether the ledger lacks a retried debit that was finished as paid, in a run whose store may have lost the record."""
    is_repaid = rank(story.status) == PAID_RANK and story.repaid_at < math.inf
    has_lost_records = story.records_until < math.inf
    return is_repaid and has_lost_records and story.is_reversed_in_ledger and story.error is None


def _check_steps(events: Sequence[Event]) -> Iterator[str]:
    lookups = {each.token: each for each in events if isinstance(each, Lookup)}
    committed: list[str] = []
    for each in events:
        match each:
            case Send(is_webhook=True):
                yield f"token {each.token} sent it under settle"
            case Send():
                lookup = lookups.get(each.token)
                if lookup is None or lookup.found not in ("", UNKNOWN):
                    yield f"token {each.token} sent it without a lookup that found nothing"
                elif lookup.found == UNKNOWN and not lookup.has_record:
                    yield f"token {each.token} sent it after UNKNOWN without a record"
            case Booking():
                if not each.is_locked:
                    yield f"book got {each.outcome} without its locks"
                committed += [each.outcome] if each.is_committed else []
            case Answered() if rank(each.outcome) >= DECLINED_RANK:
                if rank(each.outcome) not in map(rank, committed):
                    yield f"a caller got {each.outcome} before it was booked"


def _check_sends(story: Story, events: Sequence[Event]) -> Iterator[str]:
    sends = [each for each in events if isinstance(each, Send)]
    for send in sends:
        for each in events:
            match each:
                case Booking() if each.token < send.token:
                    yield f"token {send.token} sent it after book had got {each.outcome}"
                    break
                case Answered() if each.at < send.began_at and rank(each.outcome) > UNKNOWN_RANK:
                    yield f"token {send.token} sent it after a caller had got {each.outcome}"
                    break
    unsure = {it.token for it in story.events if isinstance(it, Lookup) and it.found == UNKNOWN}
    all_sends = [each for each in story.events if isinstance(each, Send)]
    for send in all_sends:
        is_limited = send.at < story.records_until or send.token in unsure
        if is_limited and send.decided_at > all_sends[0].at + story.resend_for:
            yield f"token {send.token} sent it past resend_for"


def _check_processing_again(events: Sequence[Event]) -> Iterator[str]:
    lookups = [each for each in events if isinstance(each, Lookup)]
    answers = [each for each in events if isinstance(each, Answered)]
    for each in (it for it in answers if rank(it.outcome) in (DECLINED_RANK, REVERSED_RANK)):
        if any(it.token == each.token and it.found == PENDING for it in lookups):
            yield f"a caller got {each.outcome}, although its lookup had found it pending"
        failed_at = max((it.at for it in lookups if it.found in _FAILURES and it.at <= each.at), default=-1)  # fmt: skip
        if any(it.outcome == PENDING and failed_at < it.began_at <= it.at < each.began_at for it in answers):  # fmt: skip
            yield f"a caller got {each.outcome} after another had got pending, although no lookup has found that since"


def _find_payment_after_reversal(events: Sequence[Event]) -> Booking | None:
    """Return the first booking of the payment, if `book` had got its reversal as a decline by then."""
    bookings = sorted((it for it in events if isinstance(it, Booking)), key=lambda it: it.token)
    for place, each in enumerate(bookings):
        if rank(each.outcome) == PAID_RANK:
            return each if any(it.outcome == REVERSED_UNBOOKED for it in bookings[:place]) else None
    return None


def _check_confirmation(story: Story, events: Sequence[Event], booking: Booking) -> Iterator[str]:
    lookups = [it for it in events if isinstance(it, Lookup) and it.token <= booking.token]
    since = min((it.token for it in lookups if it.found == REVERSED), default=0)
    reports = sum(it.token > since and it.found == booking.outcome for it in lookups)
    if booking.at < story.repaid_at or reports <= 1:
        yield f"book got {booking.outcome} after its reversal, without a confirmation"


def _treat_reversal_as_decline(events: Sequence[Event]) -> list[Event]:
    """Rename the reversal that `book` got as a decline, so that the outcomes of a debit that was paid again are in order."""
    renamed, names = list(events), {REVERSED, REVERSED_UNBOOKED}
    for place, each in enumerate(events):
        if isinstance(each, Booking) and each.outcome == REVERSED:  # after a lagging lookup
            names.discard(REVERSED)
        elif isinstance(each, Booking | Answered) and each.outcome in names:
            renamed[place] = replace(each, outcome=DECLINED)
    return renamed


def _check_bookings(story: Story, events: Sequence[Event]) -> Iterator[str]:
    sends = [each for each in events if isinstance(each, Send)]
    finished = [it for it in events if isinstance(it, Answered) and not it.in_transaction]
    unproven = [it.token for it in events if isinstance(it, Lookup) and it.lacks_proof]
    passed: list[Booking] = []
    for each in sorted((it for it in events if isinstance(it, Booking)), key=lambda it: it.token):
        outcome, place = each.outcome, rank(each.outcome)
        is_new = all(outcome != it.outcome for it in passed)
        # After a failure, `book` gets all the outcomes of an open key again, from the first.
        later = [it.outcome for it in passed if rank(it.outcome) > place and (is_new or it.token == each.token)]  # fmt: skip
        later += [it.outcome for it in finished if rank(it.outcome) > place and it.at < each.began_at]  # fmt: skip
        if later:
            yield f"book got {outcome} after {later[0]}"
        paid = [it for it in passed if rank(it.outcome) == PAID_RANK]
        is_unproven = any(it <= (passed[0] if passed else each).token for it in unproven)
        if outcome == REVERSED and not (paid or story.is_checkout or is_unproven):
            yield "book got a reversal of a payment that it never got"
        if outcome == REVERSED_UNBOOKED and story.is_checkout and not sends:
            yield "book got a reversal as a decline, although no request preceded its first outcome"
        if outcome == REVERSED_UNBOOKED and paid:
            yield "book got a reversal as a decline, although it had got the payment"
        if outcome == NOT_FOUND and is_new:
            if any(each.began_at < it.began_at + story.unseen_for for it in sends):
                yield "it was declined as not found while a request could still appear"
            unfound = [it.token for it in events if isinstance(it, Lookup) and not it.found]
            if max(unfound, default=-1) <= max((it.token for it in sends), default=-1):
                yield "it was declined as not found, although no lookup has said so since its request"
            if each.is_known_to_provider:
                yield "it was declined as not found, but the provider has it"
        passed.append(each)


def _check_answers(events: Sequence[Event]) -> Iterator[str]:
    answers = [each for each in events if isinstance(each, Answered)]
    for each in answers:
        earlier = [it for it in answers if it.at < each.began_at]
        further = [it for it in earlier if rank(it.outcome) > rank(each.outcome)]
        if each.outcome == PENDING:
            further = [it for it in further if not _may_be_processing_again(events, it, each.at)]
        if further:
            yield f"a caller got {each.outcome} after another had got {further[-1].outcome}"


def _may_be_processing_again(events: Sequence[Event], answer: Answered, now: int) -> bool:
    """Return whether the order has failed by `now`, and a lookup has found it pending since the call that got `answer` began."""
    since = [each for each in events if answer.began_at <= each.at <= now]
    found = {each.found for each in since if isinstance(each, Lookup)}
    return PENDING in found and (rank(answer.outcome) != PAID_RANK or REVERSED in found)


def _find_reason_for_person(story: Story) -> str | None:
    """Return the error with which the order's key may stay in doubt, or None if the key must be finished."""
    if not story.status:
        found = [each.found for each in story.events if isinstance(each, Lookup)]
        return "FindReturnedUnknown" if found[-1:] == [UNKNOWN] else None
    booked = {each.outcome for each in story.events if isinstance(each, Booking)}
    # After a loss, the record no longer proves that `book` never got the payment.
    reversals = {REVERSED, REVERSED_UNBOOKED} if story.records_until < math.inf else {REVERSED}
    return "Contradicted" if booked & reversals and story.repaid_at < math.inf else None


def _check_end(story: Story, closed: str | None, booked: int | None) -> Iterator[str]:
    if closed in ("in_doubt", PENDING):
        reason = _find_reason_for_person(story)
        if reason is None or (closed, story.error) != ("in_doubt", reason):
            yield f"it stayed {closed.replace('_', ' ')} with {story.error} although the provider answers again"
        return
    if closed == "done" and is_uncovered_retry(story):
        return
    status = story.status or (NOT_FOUND if closed else "")
    shown = story.status or "no trace of it"
    is_paid = rank(status) == PAID_RANK
    if closed != ("done" if is_paid else DECLINED if status else None):
        yield f"the provider has {shown}, but its key is {closed or 'free'}"
    committed = [it.outcome for it in story.events if isinstance(it, Booking) and it.is_committed]
    last = committed[-1] if committed else ""
    if rank(last) != rank(status) or (last != status and (is_paid or not story.status)):
        yield f"the provider has {shown}, but the last booking is {last or 'missing'}"
    if is_paid != (booked is not None and not story.is_reversed_in_ledger):
        yield f"the provider has {shown}, but the ledger {'lacks' if is_paid else 'has'} the money"
