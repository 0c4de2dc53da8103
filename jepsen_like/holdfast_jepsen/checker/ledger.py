"""A checker that compares the writes accepted by the ledger, a test resource guarded by fencing tokens, with the lock grants.

Taking the writes in the order in which the ledger decided them, it checks that:

* the accepted fencing tokens of each key never decrease;
* each payment is booked at most once, and its message is removed from the work queue only if the payment was booked;
* each accepted fencing token was granted on that key to the client that presented it.

The ledger itself checks that its accounts balance (`Books.close`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast_jepsen.history.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from holdfast_jepsen.history import History
    from holdfast_jepsen.history.payments import Write


def check(history: History, writes: Sequence[Write], settled: Collection[str]) -> list[str]:
    """Check the fenced writes to the test ledger against the lock grants, and return a message for each violation.

    Args:
        history: The lock operations of the run.
        writes: All writes, in the order in which the ledger accepted or rejected them.
        settled: The payments whose message was removed from the work queue as processed.
    """
    accepted = [each for each in writes if each.answer == "ok"]
    return [
        *_check_fence_order(accepted),
        *_check_captured_once(accepted, settled),
        *_check_fences_granted(history, accepted),
    ]


def _check_fence_order(accepted: Sequence[Write]) -> list[str]:
    highest: dict[str, int] = {}
    found: list[str] = []
    for each in accepted:
        if each.fence < highest.get(each.key, 0):
            what = f"{each.key}: the ledger took fence {each.fence} of {each.process} after {highest[each.key]}"
            found.append(Violation(what, each.at))
        highest[each.key] = max(highest.get(each.key, 0), each.fence)
    return found


def _check_captured_once(accepted: Sequence[Write], settled: Collection[str]) -> list[str]:
    by_payment: dict[str, list[Write]] = {}
    for each in accepted:
        if each.payment:
            by_payment.setdefault(each.payment, []).append(each)
    found: list[str] = [
        Violation(
            f"payment {payment} was captured {len(each)} times: under tokens {', '.join(str(w.fence) for w in each)}",
            each[1].at,
        )
        for payment, each in by_payment.items()
        if len(each) > 1
    ]
    lost = sorted(set(settled) - set(by_payment))
    return found + [f"payment {each} was settled and never captured" for each in lost]


def _check_fences_granted(history: History, accepted: Sequence[Write]) -> list[str]:
    granted = {
        (each.process, key, each.token)
        for each in history.operations
        if each.kind == "acquire" and each.result == "ok"
        for key in each.keys
    }
    return [
        Violation(
            f"{each.key}: the ledger took fence {each.fence} of {each.process}, which was not granted it",
            each.at,
        )
        for each in accepted
        if (each.process, each.key, each.fence) not in granted
    ]
