"""Deliberate bugs (mutants) in the `once` API and in the lock table's tracking of unfinished `once` calls.

The audit of the simulated payment provider's charges must detect each, without help from the reference model of the lock table.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any, Final

from holdfast.locks.acquiring.flows import Call
from holdfast.locks.grant import Grant
from holdfast.locks.sessions.session import Session
from holdfast.locks.transactions.frameworks import TransactionOption
from holdfast.once import NOT_DONE, OnceFunction
from holdfast.once.flow import OnceCall
from holdfast.once.reconcile import KeyLookup
from holdfast.once.scheduler import Scheduler
from holdfast.once.serialization.digest import ArgumentHasher
from holdfast.table import incarnations
from holdfast.table.once import doubts, verification
from holdfast_jepsen.mutation.scoreboard.mutant import Edit, Mutant
from holdfast_jepsen.workload.once import ONCE, UNVERIFIED, WITH_OPERATOR

_find_doubt = doubts.find_doubt_after_attempt
_create_lookup = KeyLookup.__init__


def _forget_doubt_after(ending: str) -> Any:
    """Return a buggy `find_doubt_after_attempt` that leaves the key free if a `once` attempt ends with `ending`.

    That attempt or an earlier one may have had its side effect, which should be checked before a retry.
    """

    def find_doubt(state: Any, hold: Any, ended: Any, outcome: Any) -> Any:
        return None if ending in (ended, outcome) else _find_doubt(state, hold, ended, outcome)

    return find_doubt


def _look_up_with(**changes: Any) -> Any:
    """Return a constructor of `KeyLookup` that overrides options of `reconcile`."""
    return lambda lookup, closed, calls, options: _create_lookup(
        lookup, closed, calls, replace(options, **changes)
    )


_mutant = partial(
    Mutant,
    weakens="once",
    workload=ONCE,
    scenario="",
    model_checked_share=0.0,
    older_backup_share=0.0,
)
ONCE_MUTANTS: Final = (
    _mutant("failure-drops-doubt", "an attempt that raises leaves its key free",
            (doubts, "find_doubt_after_attempt", _forget_doubt_after("failed")), workload=WITH_OPERATOR),
    _mutant("expiry-drops-doubt", "an attempt whose lease expires leaves its key free",
            (doubts, "find_doubt_after_attempt", _forget_doubt_after("expired"))),
    _mutant("cancel-drops-doubt", "a cancelled recovery deletes the doubt that it took over",
            (doubts, "find_doubt_after_attempt", _forget_doubt_after("unused")), scenario="hedged-payments"),
    _mutant("recover-skipped", "the body runs again without a call of recover",
            (OnceFunction, "build_recover_call", lambda *_: Call(lambda: NOT_DONE, (), {})), workload=WITH_OPERATOR),
    _mutant("digest-ignored", "all arguments have the same digest",
            (ArgumentHasher, "__call__", lambda *_: "constant")),
    _mutant("key-per-attempt", "each attempt has its own idempotency key",
            (Grant, "idempotency_key", property(lambda grant: str(grant.token)))),
    _mutant("no-reconciler", "reconcile finds no keys, so only messages and webhooks end a doubt",
            (Scheduler, "add_keys", lambda *_: None)),
    _mutant("no-effect-drops-doubt", "a body without effect deletes the doubt of an earlier attempt",
            (doubts, "find_doubt_after_attempt", Edit("state.level < DOUBT_DETAILS_LEVEL", "hold.stage == 'body'"))),
    _mutant("reopens-early", "reconcile acts on NOT_DONE before reopen_after",
            (KeyLookup, "__init__", _look_up_with(reopen_after=0.0))),
    _mutant("reruns-unasked", "reconcile runs the body without rerun",
            (KeyLookup, "__init__", _look_up_with(rerun=True))),
    _mutant("settle-runs-body", "settle is an ordinary call",
            (OnceCall, "settle", OnceCall.attempt)),
    _mutant("pending-ignored", "Pending leaves an ordinary doubt",
            (Session, "mark", Edit("await self.", "if mark != 'pending': await self."))),
    _mutant("decline-not-stored", "a final error counts as one without effect",
            (OnceFunction, "classify_error", Edit("return kind,", "return kind and 'no_effect',"))),
    _mutant("done-before-commit", "a result is stored although the caller's transaction may roll back",
            (TransactionOption, "list_open", lambda *_: [])),
    _mutant("restore-unverified", "a restore starts no verification period",
            (incarnations, "start_period_after_restore", lambda state: None), workload=UNVERIFIED),
    _mutant("verify-leaves-doubt", "a verifying first attempt is not granted as a lookup",
            (verification, "choose_first_stage", Edit("if is_lookup", "if is_lookup and hold.doubt"))),
)  # fmt: skip
