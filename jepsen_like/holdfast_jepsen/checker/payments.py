"""A checker that each payment made through `once`, the client's run-once decorator, moves money at most once.

It compares the records of the mock payment provider, the ledger, the cluster and the callers. Once the provider answers again and
`reconcile` has run, no reconciled order is in doubt or pending, provider and ledger agree to the cent, and the order is:

* done: the provider moved its amount once, the ledger has it, and every caller with a final outcome got that transfer's reference;
* declined: the provider has declined it, the cluster has stored that, and every caller with a final outcome got the decline;
* unpaid: its key is free, because its messages were lost before the provider accepted a request.

The handler's body never runs under `settle`, or under `reconcile` without `rerun`. Nor does the body run after a caller was told
that the order is pending or finished.
These rules also hold after the store has lost records. A first attempt that ends during its lookup must not leave its key in doubt.

An order of the `payment` handler has outcomes that change, so `payment_outcomes` checks its states instead.

Any other order is delivered a last time without worker faults, and must then be in one of three states:

* done: the provider moved its amount once, the ledger has it, and every caller got the provider's reference for that transfer;
* declined: neither the provider nor the ledger has it;
* in doubt: the cluster lists its outcome as unknown, and the provider moved its amount at most once. Either its handler has no
  `recover` callback, or the last attempt was declined, which says nothing about the earlier one.

For these orders, one case is counted as "uncovered" instead of as a violation, because no lock can prevent it:

    time 0  the holder of token 7 stalls, or its request to the provider is delayed
    time 1  the holder of token 8 runs `recover`, finds no transfer, and makes the payment
    time 2  the request of token 7 arrives, and the provider has forgotten the idempotency key

Only that late transfer is excused. All requests of an order must carry one idempotency key, so the case cannot occur with a
provider that remembers its keys.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.checker import payment_outcomes
from holdfast_jepsen.history.payments import COLLECT, DECLINED, IN_DOUBT, MISMATCH, PENDING
from holdfast_jepsen.history.violations import Violation, time_of

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Sequence

    from holdfast_jepsen.history.payments import Movement, Order

UNCOVERED: Final = "uncovered late movements"
UNCOVERED_RETRIES: Final = "uncovered retries"


@dataclass(frozen=True, slots=True)
class Evidence:
    """What the payment provider, the ledger, the cluster and the callers each recorded about one order by the end of a run."""

    order: Order
    movements: Sequence[Movement]
    idempotency_keys: Collection[str]
    booked: int | None
    """The amount in the ledger."""
    closed: str | None
    """How the cluster lists the key: `done`, `declined`, `pending` or `in_doubt`."""
    outcomes: Sequence[str]
    """For each acknowledged delivery: a provider reference, `DECLINED`, `PENDING`, `NOT_DONE`, `IN_DOUBT` or `MISMATCH`."""
    altered_outcomes: Sequence[str] = ()
    """The outcomes of the deliveries whose amount was deliberately changed."""
    unchecked_repeats: Sequence[int] = ()
    """The tokens under which the body ran although nobody had searched for an earlier attempt in doubt."""
    is_declined: bool = False
    """Whether the provider has declined a reconciled order, at once or after it was pending."""
    forbidden_runs: Sequence[str] = ()
    """The circumstances of each run of the body that `once` must have prevented."""
    needless_doubts: Collection[int] = ()
    """The tokens of the first attempts that left a doubt although they ended in their lookup."""
    story: payment_outcomes.Story | None = None
    """The steps of an order of the `payment` handler."""


@dataclass(slots=True)
class Audit:
    """The result of the payment checker: violation messages, and counts of the orders' final states."""

    violations: list[str] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)


def check(orders: Iterable[Evidence]) -> Audit:
    """Check that provider, ledger, cluster and callers agree on every payment order, and count the final states."""
    audit = Audit()
    for each in orders:
        is_reconciled = each.order.is_reconciled
        if each.story is None:
            check_state = _check_reconciled_state if is_reconciled else _check_final_state
            of_state = [*_check_once_books(each), *check_state(each)]
        else:
            of_state = list(payment_outcomes.check(each.story, each.closed, each.booked))
            audit.counts[UNCOVERED_RETRIES] += payment_outcomes.is_uncovered_retry(each.story)
        found = (*_check_books(each), *of_state, *_check_results(each))
        audit.violations += [
            Violation(f"{each.order.key}: {it}", _find_time(it, each.story)) for it in found
        ]
        kind = "collects" if each.order.action == COLLECT else "refunds"
        state = each.closed or ("unpaid" if is_reconciled else DECLINED)
        audit.counts[f"{kind} {state.replace('_', ' ')}"] += 1
        audit.counts["payload mismatches"] += each.altered_outcomes.count(MISMATCH)
        surplus = max(0, len(each.movements) - (each.closed is not None))
        audit.counts[UNCOVERED] += min(surplus, sum(moved.late for moved in each.movements))
    return audit


def _find_time(violation: str, story: payment_outcomes.Story | None) -> int | None:
    """Return the time of the step of an order that shows `violation`, or None if only its final state does."""
    if story is not None:
        for count, event in enumerate(story.events, 1):
            so_far = replace(story, events=story.events[:count])
            if violation in payment_outcomes.check_events(so_far):
                return event.at
    return time_of(violation)


def references(outcomes: Iterable[str]) -> set[str]:
    """Return the payment provider's transfer ids among the outcomes that callers got, leaving out declines and errors."""
    return {each for each in outcomes if payment_outcomes.rank(each) == payment_outcomes.PAID_RANK}


def format_counts(counts: Counter[str]) -> str:
    """Format the payment checker's counts as one line of text."""
    return "payments: " + ", ".join(f"{count} {name}" for name, count in sorted(counts.items()))


def _check_books(each: Evidence) -> Iterator[str]:
    timely = [moved.token for moved in each.movements if not moved.late]
    if len(timely) > 1:
        second = [moved for moved in each.movements if not moved.late][1]
        yield Violation(
            f"the provider moved the money {len(timely)} times, under tokens {timely}", second.at
        )
    if each.booked is not None and not each.movements:
        yield "it is in the ledger, but the provider moved no money"
    amounts = [each.booked, *(moved.amount for moved in each.movements)]
    if set(amounts) - {None, each.order.amount}:
        yield f"the order is for {each.order.amount}, but ledger and provider have {amounts}"
    if len(each.idempotency_keys) > 1:
        yield f"its requests carried {len(each.idempotency_keys)} different idempotency keys"
    if each.unchecked_repeats:
        yield f"the body ran under tokens {list(each.unchecked_repeats)} while an earlier attempt was in doubt"
    for circumstance in each.forbidden_runs:
        yield f"the body ran {circumstance}"


def _check_once_books(each: Evidence) -> Iterator[str]:
    has_effect = any(not moved.late for moved in each.movements)
    if has_effect and each.booked is None and each.closed != "in_doubt":
        yield "the provider moved the money, but it is neither in the ledger nor listed as in doubt"
    for token in sorted(each.needless_doubts):
        yield f"token {token} left it in doubt, although that attempt only looked it up"
    if each.closed == "done" and each.booked is None:
        yield "it is listed as done, but is not in the ledger"
    if each.closed != "done" and references(each.outcomes):
        yield "a caller got a result, but it is not listed as done"


def _check_reconciled_state(each: Evidence) -> Iterator[str]:
    if each.closed in ("in_doubt", PENDING):
        yield f"it stayed {each.closed.replace('_', ' ')} although the provider answers again"
    elif each.movements and each.closed != "done":
        yield "the provider moved the money, but it is not listed as done"
    elif each.is_declined != (each.closed == DECLINED):
        verb = "has" if each.is_declined else "has not"
        yield f"the provider {verb} declined it, but its key is {each.closed or 'free'}"
    if DECLINED in each.outcomes and (each.closed != DECLINED or references(each.outcomes)):
        yield "a caller got a decline, but a duplicate does not get it"
    if IN_DOUBT in each.outcomes:
        yield "a call was refused as in doubt although its handler has recover"


def _check_final_state(each: Evidence) -> Iterator[str]:
    has_effect = any(not moved.late for moved in each.movements)
    if each.closed is None and (has_effect or DECLINED not in each.outcomes):
        yield "it is neither done, declined nor listed as in doubt"
    is_unexplained = each.closed == "in_doubt" and DECLINED not in each.outcomes[-1:]
    if each.order.recoverable and (IN_DOUBT in each.outcomes or is_unexplained):
        yield "it stayed in doubt although its handler has recover"


def _check_results(each: Evidence) -> Iterator[str]:
    returned = references(each.outcomes)
    if len(returned) > 1:
        yield f"callers got different results: {sorted(returned)}"
    if unknown := returned - {moved.reference for moved in each.movements}:
        yield f"callers got {sorted(unknown)}, which the provider does not have for this order"
    if MISMATCH in each.outcomes:
        yield "the original arguments were refused as a payload mismatch"
    if set(each.altered_outcomes) - {MISMATCH}:
        yield "a call with another amount was not refused as a payload mismatch"
