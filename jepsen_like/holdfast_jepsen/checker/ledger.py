"""A checker that compares the writes accepted by the ledger, a test resource guarded by fencing tokens, with the lock grants.

Taking the writes in the order in which the ledger decided them, it checks that:

* the accepted fencing tokens of each key never decrease;
* each payment is booked at most once, and its message is removed from the work queue only if the payment was booked;
* each accepted fencing token was granted on that key to the client that presented it.

The ledger itself checks that its accounts balance (`FencedLedger.close`).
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
    granted = {(each.process, key, each.token) for each in history.grants() for key in each.keys}
    highest: dict[str, int] = {}
    captures: dict[str, list[Write]] = {}
    found: list[str] = []
    for write in (each for each in writes if each.answer == "ok"):
        taken = f"{write.key}: the ledger took fence {write.fence} of {write.process}"
        highest[write.key] = max(highest.get(write.key, 0), write.fence)
        if write.fence < highest[write.key]:
            found.append(Violation(f"{taken} after {highest[write.key]}", write.at))
        if (write.process, write.key, write.fence) not in granted:
            found.append(Violation(f"{taken}, which was not granted it", write.at))
        if write.payment:
            captures.setdefault(write.payment, []).append(write)
    for payment, repeats in captures.items():
        if len(repeats) > 1:
            tokens = ", ".join(str(each.fence) for each in repeats)
            what = f"payment {payment} was captured {len(repeats)} times: under tokens {tokens}"
            found.append(Violation(what, repeats[1].at))
    lost = sorted(set(settled) - set(captures))
    return found + [f"payment {each} was settled and never captured" for each in lost]
