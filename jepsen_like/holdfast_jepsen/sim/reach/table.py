"""Coverage counters for rare situations in the lock table, and the simulator presets that provoke them.

They cover the acquires of the `once` API, resource limits and the Redis-compatible interface. A simulated cluster applies few
operations per second of CPU time, so each preset runs a small cluster, and then a faster simulation without Raft (`sim.table`).
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from holdfast.table import cleanup, shared_ends
from holdfast.table.limits import limit_rules, room
from holdfast.table.machine import Machine
from holdfast.table.once import attempts, done_records, doubts, generations
from holdfast.table.operations import Entry, RenewSession
from holdfast.table.outcomes import Refused
from holdfast.table.readers import ReaderIndex
from holdfast.table.redis import redis_rules
from holdfast.table.redis.redis_reads import read_version
from holdfast.table.rules import holder_rules, lock_rules, operator_rules, repeats
from holdfast_coordinator.node import limits_keeper
from holdfast_coordinator.redis import view as redis_view
from holdfast_coordinator.redis.requests import PendingCommands
from holdfast_coordinator.redis.view import KeyspaceView
from holdfast_jepsen.nemesis.schedule import LIMIT_CHANGE
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.probes import Probe
from holdfast_jepsen.sim.table import bounded_work, limit_lift, redis_port, slow_cleanup, walk
from holdfast_jepsen.workload.redis_port import REDIS_PORT

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.table.limits.definitions import Limits
    from holdfast.table.state import State

CLIENTS: Final = 2


def _is_below_usage(state: State, limits: Limits) -> bool:
    return any(
        getattr(limits, name) < used for name, used in limit_rules.measure_usage(state).items()
    )


def _is_stale_read_of_same_lock(is_current: bool, state: State, read: Any) -> bool:
    return not is_current and 0 < read.version[0] == read_version(state, read.key)[0]


def _has_expired_generation(state: State, *, is_free: bool) -> bool:
    key, (_, deadline_ms) = next(iter(state.generations.items()))
    return deadline_ms <= state.cluster_time_ms and (key not in state.occupants) == is_free


def _renews_untouched_ended_session(
    machine: Machine, entry: Entry, before_ms: int, _: object
) -> bool:
    names = [each.session for _, each in entry.operations if type(each) is RenewSession]
    sessions = filter(None, map(machine.state.sessions.get, names))
    return any(not each.ended and 0 < (each.deadline_ms or 0) <= before_ms for each in sessions)


PROBES: Final[tuple[Probe, ...]] = (
    Probe("a recovery ends without a result", lock_rules, "close_keys_after_hold",
          before=lambda state, hold, *_: hold.doubt is not None),
    Probe("an attempt has other arguments than the running one", attempts, "check_holder_digest_matches",
          after=lambda refusal, *_: refusal is not None),
    Probe("an attempt takes the last done record", attempts, "check_room_for_attempt_result",
          after=lambda refusal, state, _: not refusal and state.done_records_in_use + 1 == state.limits.done_max),
    Probe("a doubt outlives an attempt without effect", doubts, "find_doubt_after_attempt",
          after=lambda doubt, _, hold, __, outcome: outcome == "no_effect" and hold.doubt and doubt),
    Probe("a lookup of a doubt loses its lease", doubts, "find_doubt_after_attempt",
          before=lambda _, hold, ended, __: hold.doubt and hold.stage == "lookup" and ended == "expired"),
    Probe("a lookup mark arrives after the body mark", holder_rules, "check_mark_fits",
          before=lambda hold, operation: hold.stage == "body" and operation.mark == "lookup"),
    Probe("a lookup ends a doubt", holder_rules, "record_reopening"),
    Probe("a resolve meets an outcome that its operator did not see", operator_rules, "decide_condition",
          after=lambda is_resolved, _, decision, *__: is_resolved is False and decision.target is not None),
    Probe("a plain recovery meets a pending key", attempts, "check_closed_key_refusal",
          before=lambda _, closure, terms: closure.is_pending and terms.attempt and not terms.attempt.lookup),
    Probe("the format level rises during a recovery", doubts, "add_details_to_closed_keys",
          before=lambda state: state.recoveries),
    Probe("the generation of a free key expires", generations, "forget_expired_generations",
          before=partial(_has_expired_generation, is_free=True)),
    Probe("the generation of a key in use is extended", generations, "forget_expired_generations",
          before=partial(_has_expired_generation, is_free=False)),
    Probe("a request meets an expired done record", done_records, "forget_if_expired",
          before=lambda state, key: state.records.find_done(key) and not state.find_closure(key)),
    Probe("something expires exactly at its deadline", cleanup, "expire_due_record",
          before=lambda state, record, _: record.deadline_ms == state.cluster_time_ms),
    Probe("a request meets the hold of an ended session", cleanup, "list_ended_holds", after=lambda ended, *_: ended),
    Probe("waiters are examined ahead of the cleanup", cleanup, "_examine_waiters",
          before=lambda state, *_: state.is_behind and state.waiters),
    Probe("an ended session sends a request before its cleanup", lock_rules, "_refuse_missing_session",
          before=lambda state, session: session in state.sessions),
    Probe("a Redis command reads an expired key before its cleanup", redis_view, "read_occupant",
          after=lambda found, state, key: found is None and key in state.occupants),
    Probe("ended records fill a limit of the Redis port", room, "_list_overdue",
          after=lambda ended, state, records: ended and records is state.redis),
    Probe("ended records fill a quota", room, "_list_overdue",
          after=lambda ended, state, records: ended and records is not state.redis),
    Probe("a request meets a crowded key", cleanup, "_can_wait_or_join"),
    Probe("a session past its deadline is renewed before the cleanup reaches it", Machine, "_deduplicate_and_renew_sessions",
          before=_renews_untouched_ended_session),
    Probe("a shared hold is cleaned up after one that has ended later", shared_ends, "record_cleaned_hold",
          before=lambda state, hold: not shared_ends._is_later_than_record(state, hold.keys[0], hold)),
    Probe("a reader of many indexed keys becomes wide", ReaderIndex, "_make_wide"),
    Probe("a refused acquire is repeated after its result is gone", repeats, "prepare_to_repeat",
          after=lambda answer, _, stored, __: stored.closed and not answer.closed),
    Probe("a limit is lowered below its usage", limit_rules, "replace_limits", before=_is_below_usage),
    Probe("quotas change while requests wait", limit_rules, "replace_limits",
          before=lambda state, limits: state.waiters and limits.quotas != state.limits.quotas),
    Probe("a retry is outside the changed bounds", lock_rules, "relax_for_retry"),
    Probe("a leader lifts the former default limits", limits_keeper, "build_set_limits"),
    Probe("a Redis lock has changed under the same token", redis_rules, "is_read_current", after=_is_stale_read_of_same_lock),
    Probe("a watched free key was held in between", redis_rules, "is_read_current",
          after=lambda is_current, state, read: not is_current and read.version == read_version(state, read.key)),
    Probe("a Redis listing is outdated", redis_rules, "is_listing_current", after=lambda is_current, *_: not is_current),
    Probe("a group of Redis commands is refused", PendingCommands, "respond",
          before=lambda pending, outcome: isinstance(outcome, Refused) and len(pending._replies) > 1),
    Probe("a Redis write depends on a remaining TTL", KeyspaceView, "build_transaction",
          after=lambda transaction, view: transaction and view.needs_fresh_table),
    Probe("a Redis lock outlives the separation of the databases", redis_rules, "end_key",
          before=lambda state, record, *_: state.redis.has_separate_databases and record.epoch < state.redis.epoch),
)  # fmt: skip


def _build_scenario(
    workload: str, kinds: tuple[str, ...], also_check: Callable[[int], list[str]]
) -> RunOptions:
    return RunOptions(
        size=3,
        workload=workload,
        kinds=kinds,
        model_checked_share=1.0,
        parameters=lambda drawn, _: replace(drawn, clients=CLIENTS),
        also_check=also_check,
    )


SCENARIOS: Final[dict[str, RunOptions]] = {
    "attempts": _build_scenario(
        "done",
        ("pause", "crash-client"),
        lambda seed: (
            walk.check_walks("attempts", seed)
            or walk.check_walks("recovery", seed, 5)
            or walk.check_walks("seals", seed, 10)
        ),
    ),
    "live-limits": _build_scenario(
        "queue",
        (LIMIT_CHANGE, "kill"),
        lambda seed: (
            slow_cleanup.check_runs(seed)
            or bounded_work.check_runs(seed)
            or walk.check_walks("cleanup", seed, 60)
            or walk.check_walks("limits", seed)
            or limit_lift.check_runs(seed)
        ),
    ),
    "redis-keys": _build_scenario(
        REDIS_PORT, ("upgrade", "pause"), partial(walk.check_walks, "redis")
    ),
    "redis-commands": _build_scenario(REDIS_PORT, ("slow-links", "isolate"), redis_port.check_runs),
}
