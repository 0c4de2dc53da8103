"""Deliberate bugs (mutants) in the lock table: in recovering `once` calls, changing limits at run time, and serving Redis commands.

There is at least one mutant for each simulator scenario in `sim.reach.table`.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from holdfast import wire
from holdfast.table import cleanup
from holdfast.table.formats import snapshot
from holdfast.table.once import attempts, doubts, import_rules, portable_records
from holdfast.table.once.attempts import check_mark_fits
from holdfast.table.redis import redis_rules
from holdfast.table.rules import holder_rules, lock_rules
from holdfast.table.state import State
from holdfast_coordinator.redis import view as redis_view
from holdfast_coordinator.redis.view import KeyspaceView
from holdfast_jepsen.mutation.scoreboard.mutant import Mutant

_add_later_attempt = doubts._add_later_attempt
_begins_doubt = doubts.begins_doubt
_find_doubt = doubts.find_doubt_after_attempt
_may_take_over = attempts.may_take_over_in_doubt_key
_decide_import = portable_records.decide_import
_apply_write = redis_rules._apply_write
_remaining_ms = KeyspaceView.remaining_ms


def _ask_for_new_record(state: Any, attempt: Any) -> Any:
    return attempts.check_result_capacity(state, 1, wire.RESULT_BYTES_MAX)


def _erase_doubt_without_effect(state: Any, hold: Any, ended: Any, outcome: Any) -> Any:
    return None if outcome == "no_effect" else _find_doubt(state, hold, ended, outcome)


def _count_lookup_as_body(hold: Any, outcome: Any) -> bool:
    return _begins_doubt(replace(hold, stage=None) if hold.doubt else hold, outcome)


def _count_body_as_lookup(hold: Any, outcome: Any) -> bool:
    return _begins_doubt(hold, outcome) and not (hold.doubt and hold.stage == "body")


def _keep_age_after_body(state: Any, hold: Any, ended: Any, details: Any, *, is_new: bool) -> Any:
    is_new = is_new and hold.stage != "body"
    return _add_later_attempt(state, hold, ended, details, is_new=is_new)


def _replace_first_attempt(state: Any, hold: Any, ended: Any, details: Any, *, is_new: bool) -> Any:
    added = _add_later_attempt(state, hold, ended, details, is_new=is_new)
    return replace(added, owner=hold.owner, error=hold.error, ended_wall_ms=state.wall_ms)


def _take_over_pending_key(closure: Any, terms: Any) -> bool:
    return _may_take_over(replace(closure, details=None), terms)


def _undo_body_mark(hold: Any, operation: Any) -> Any:
    if operation.mark == "lookup":
        hold.stage = None
    return check_mark_fits(hold, operation)


def _overwrite_other_result(record: Any, present: Any, *rest: Any) -> Any:
    decision = _decide_import(record, present, *rest)
    return _decide_import(record, None, *rest) if decision.outcome == "other_result" else decision


def _write_under_same_version(state: Any, write: Any, owner: str) -> None:
    _apply_write(state, write, owner)
    if (record := state.occupants.get(write.key)) is not None:
        record.changes = 1


def _read_ttl_from_any_replica(view: KeyspaceView, lock: Any) -> int | None:
    needed, remaining_ms = view.needs_fresh_table, _remaining_ms(view, lock)
    view.needs_fresh_table = needed
    return remaining_ms


_mutant = partial(Mutant, weakens="table")
TABLE_MUTANTS: Final = (
    _mutant("recovery-needs-room", "a recovery is refused at done_max, although its key has a record",
            (attempts, "check_room_for_attempt_result", _ask_for_new_record), scenario="attempts"),
    _mutant("no-effect-erases-doubt", "an attempt without effect erases the doubt of an earlier one",
            (doubts, "find_doubt_after_attempt", _erase_doubt_without_effect), scenario="attempts"),
    _mutant("lookup-changes-token", "a failed lookup gives the doubt its own token",
            (doubts, "begins_doubt", _count_lookup_as_body), scenario="attempts"),
    _mutant("body-keeps-token", "a body that follows a lookup leaves the token of the doubt valid",
            (doubts, "begins_doubt", _count_body_as_lookup), scenario="attempts"),
    _mutant("body-keeps-age", "a body that follows a lookup leaves the doubt as old as it was",
            (doubts, "_add_later_attempt", _keep_age_after_body), scenario="attempts"),
    _mutant("first-attempt-replaced", "a later attempt overwrites the owner, time and error of a doubt",
            (doubts, "_add_later_attempt", _replace_first_attempt), scenario="attempts"),
    _mutant("recovery-takes-pending", "an attempt that is no lookup takes over a pending key",
            (attempts, "may_take_over_in_doubt_key", _take_over_pending_key), scenario="attempts"),
    _mutant("late-lookup-mark", "a delayed lookup mark undoes the body mark",
            (holder_rules, "check_mark_fits", _undo_body_mark), scenario="attempts"),
    _mutant("arguments-survive", "kept arguments stay in the session after their attempt has ended",
            (doubts, "erase_kept_arguments", lambda *_: None), scenario="attempts"),
    _mutant("generation-not-saved", "a snapshot omits the new idempotency keys",
            (snapshot, "_encode_generations", lambda _: []), scenario="attempts"),
    _mutant("import-overwrites", "an import replaces a different result",
            (portable_records, "decide_import", _overwrite_other_result), scenario="attempts"),
    _mutant("import-ignores-floor", "an import leaves the tokens below the fences of the other store",
            (import_rules, "_find_token_above", lambda last_token, floor: last_token + 1), scenario="attempts"),
    _mutant("retry-under-new-bounds", "a retry is refused because the bounds on its fields have changed",
            (lock_rules, "relax_for_retry", lambda limits: limits), scenario="live-limits"),
    _mutant("ended-session-acts", "a session that has ended can act until its holds are cleaned up",
            (State, "find_open_session", lambda state, name: state.sessions.get(name)), scenario="live-limits"),
    _mutant("ended-hold-blocks", "an operation meets the holds of an ended session that are not yet cleaned up",
            (cleanup, "list_ended_holds", lambda *_: []), scenario="live-limits"),
    _mutant("waiters-wait-for-cleanup", "a waiter gets the key of an ended session only in the order of the cleanup",
            (cleanup, "_examine_waiters", lambda *_: ()), scenario="live-limits"),
    _mutant("ended-keys-fill-quota", "keys that have ended count towards a quota until their turn in the cleanup",
            (cleanup, "make_room", lambda *_: ()), scenario="live-limits"),
    _mutant("crowded-key-held", "an acquire is refused because of ended shared holds",
            (cleanup, "_can_wait_or_join", lambda *_: True), scenario="live-limits"),
    _mutant("expired-key-visible", "a Redis command sees an expired key that is not yet cleaned up",
            (redis_view, "read_occupant", State.find_occupant), scenario="redis-commands"),
    _mutant("version-kept", "a write that continues a Redis lock keeps its version",
            (redis_rules, "_apply_write", _write_under_same_version), scenario="redis-keys"),
    _mutant("stale-ttl", "commands that write read a TTL from a replica that is behind",
            (KeyspaceView, "remaining_ms", _read_ttl_from_any_replica), scenario="redis-commands"),
)  # fmt: skip
