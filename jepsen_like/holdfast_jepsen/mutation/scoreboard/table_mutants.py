"""Deliberate bugs (mutants) in the lock table: in recovering `once` calls, changing limits at run time, and serving Redis commands.

There is one mutant for each simulator scenario in `sim.reach.table`.
"""

from __future__ import annotations

from typing import Any, Final

from holdfast import wire
from holdfast.table import attempts, redis_rules, rules
from holdfast_coordinator.redis.view import KeyspaceView
from holdfast_jepsen.mutation.scoreboard.once_mutants import AttributeMutant

_apply_write = redis_rules._apply_write
_remaining_ms = KeyspaceView.remaining_ms


def _ask_for_new_record(state: Any, attempt: Any) -> Any:
    return attempts.check_result_capacity(state, 1, wire.RESULT_BYTES_MAX)


def _write_under_same_version(state: Any, write: Any, owner: str) -> None:
    _apply_write(state, write, owner)
    if (record := state.occupants.get(write.key)) is not None:
        record.changes = 1


def _read_ttl_from_any_replica(view: KeyspaceView, lock: Any) -> int | None:
    needed, remaining_ms = view.needs_fresh_table, _remaining_ms(view, lock)
    view.needs_fresh_table = needed
    return remaining_ms


TABLE_MUTANTS: Final = (
    AttributeMutant("recovery-needs-room", "a recovery is refused at done_max, although its key has a record",
           attempts, "check_room_for_attempt_result", _ask_for_new_record, "attempts"),
    AttributeMutant("retry-under-new-bounds", "a retry is refused because the bounds on its fields have changed",
           rules, "relax_for_retry", lambda limits: limits, "live-limits"),
    AttributeMutant("version-kept", "a write that continues a Redis lock keeps its version",
           redis_rules, "_apply_write", _write_under_same_version, "redis-keys"),
    AttributeMutant("stale-ttl", "commands that write read a TTL from a replica that is behind",
           KeyspaceView, "remaining_ms", _read_ttl_from_any_replica, "redis-commands"),
)  # fmt: skip
