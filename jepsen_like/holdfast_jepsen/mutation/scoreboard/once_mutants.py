"""Deliberate bugs (mutants) in the `once` API and in the lock table's tracking of unfinished `once` calls.

The audit of the simulated payment provider's charges must detect each, without help from the reference model of the lock table.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from holdfast.flows import Call
from holdfast.grant import Grant
from holdfast.once import NOT_DONE, OnceFunction
from holdfast.once.serialization.digest import ArgumentHasher
from holdfast.table import rules


class AttributeMutant(NamedTuple):
    """A named mutant that replaces `owner.attribute` with `value`."""

    name: str
    description: str
    owner: Any
    attribute: str
    value: Any
    scenario: str = ""
    """The scenario of `sim.reach` that exposes the mutant, if it needs one."""


_close_after = rules.close_keys_after_hold


def _forget_doubt_after(ending: str) -> Any:
    """Return a buggy `close_keys_after_hold` that treats a `once` attempt ending with `ending` as having had no effect.

    The key is then left free, although the attempt's side effect may have happened and should be checked before a retry.
    """

    def close_after(
        state: Any, hold: Any, ended: Any, changed: Any, out: Any, outcome: Any = None
    ) -> Any:
        if hold.terms.attempt is not None and ending in (ended, outcome):
            outcome = "no_effect"
        return _close_after(state, hold, ended, changed, out, outcome)

    return close_after


ONCE_MUTANTS: Final = (
    AttributeMutant("failure-drops-doubt", "an attempt that raises leaves its key free",
           rules, "close_keys_after_hold", _forget_doubt_after("failed")),
    AttributeMutant("expiry-drops-doubt", "an attempt whose lease expires leaves its key free",
           rules, "close_keys_after_hold", _forget_doubt_after("expired")),
    AttributeMutant("cancel-drops-doubt", "a cancelled recovery deletes the doubt that it took over",
           rules, "close_keys_after_hold", _forget_doubt_after("unused"), "hedged-payments"),
    AttributeMutant("recover-skipped", "the body runs again without a call of recover",
           OnceFunction, "build_recover_call", lambda *_: Call(lambda: NOT_DONE, (), {})),
    AttributeMutant("digest-ignored", "all arguments have the same digest",
           ArgumentHasher, "__call__", lambda *_: "constant"),
    AttributeMutant("key-per-attempt", "each attempt has its own idempotency key",
           Grant, "idempotency_key", property(lambda grant: str(grant.token))),
)  # fmt: skip
